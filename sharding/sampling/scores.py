"""The log-probabilities of given tokens, before any temperature, penalty or grammar.

Legend: R rows, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from sharding.sampling.rule import Score

SCORED_ROWS = 64
"""This many rows have their logits at the same time."""


def score_table(logits_RV: Tensor, tokens_R: Tensor, alternatives: int) -> Tensor:
    """Return a row of numbers for each token, on the device. `read_score` reads one."""
    logprobs_RV = logits_RV.float().log_softmax(1)
    own_R1 = logprobs_RV.gather(1, tokens_R[:, None])
    columns = [own_R1, (own_R1 >= logprobs_RV.amax(1, keepdim=True)).float()]
    if alternatives:
        values, ids = logprobs_RV.topk(min(alternatives, logprobs_RV.shape[1]))
        columns.append(torch.stack((ids.float(), values), 2).flatten(1))
    return torch.cat(columns, 1)


def read_score(row: Sequence[float], alternatives: int) -> Score:
    """Return the score in a row of `score_table`, with at most this many alternatives."""
    return Score(row[0], bool(row[1]), tuple(zip(map(int, row[2::2]), row[3::2], strict=True))[:alternatives])
