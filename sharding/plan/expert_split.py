"""Divides a layer's experts among the expert and tensor parallel ranks. Does not import torch."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise


def held_experts(count: int, expert_ranks: int, tensor_weights: Sequence[float] = (1.0,)) -> list[list[range]]:
    """Return the experts of each rank, by its expert parallel and then its tensor parallel number.

    Experts stay whole, so a rank has none if there are fewer experts than ranks.
    """
    return [_divided(experts, tensor_weights) for experts in _divided(range(count), (1.0,) * expert_ranks)]


def _divided(experts: range, weights: Sequence[float]) -> list[range]:
    """Cut a range of experts into consecutive ranges whose sizes follow the weights."""
    ends = [round(len(experts) * reached / sum(weights)) for reached in accumulate(weights)]
    return [experts[start:stop] for start, stop in pairwise([0, *ends])]
