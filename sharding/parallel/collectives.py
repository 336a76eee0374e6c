"""Reduce-scatter and all-gather in place, for a tensor with one row for each rank.

NCCL has both. gloo's versions copy the whole tensor and take four times as long as its plain transfers, so CPUs use
those instead.

Legend: R ranks, N values of a rank.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.plan.gradient_sums import FEWEST_BUCKETS, MIN_BUCKET


def sum_rows(values_RN: Tensor, rank: int, group: dist.ProcessGroup | None) -> None:
    """Replace this rank's row by the sum of that row on all ranks. The other rows are undefined afterwards."""
    if not values_RN.is_cpu:
        _by_either_name("reduce_scatter_single", "reduce_scatter_tensor")(
            values_RN[rank], values_RN.view(-1), group=group
        )
        return
    ranks, length = values_RN.shape
    size = max(MIN_BUCKET, -(-length // FEWEST_BUCKETS))
    buffer = torch.empty(min(length, size), dtype=values_RN.dtype)
    # In each round, send one rank its row and receive this rank's row from another, in pieces that limit the buffer.
    for distance in range(1, ranks):
        receiver = (rank + distance) % ranks
        sender = (rank - distance) % ranks
        for sent, own in zip(torch.split(values_RN[receiver], size), torch.split(values_RN[rank], size), strict=True):
            received = buffer[: len(own)]
            received_counts = [len(own) if other == sender else 0 for other in range(ranks)]
            sent_counts = [len(own) if other == receiver else 0 for other in range(ranks)]
            dist.all_to_all_single(received, sent, received_counts, sent_counts, group=group)
            own.add_(received)


def gather_rows(values_RN: Tensor, rank: int, group: dist.ProcessGroup | None) -> None:
    """Fill the other ranks' rows with the values that those ranks have in them."""
    if not values_RN.is_cpu:
        _by_either_name("all_gather_single", "all_gather_into_tensor")(values_RN.view(-1), values_RN[rank], group=group)
        return
    for sender, row in enumerate(values_RN):
        dist.broadcast(row, group=group, group_src=sender)


def _by_either_name(name: str, former_name: str) -> Callable[..., object]:
    """Return a call that torch 2.13 has renamed. Older versions lack the new name, and 2.13 warns about the former."""
    call: Callable[..., object] = getattr(dist, name, None) or getattr(dist, former_name)
    return call
