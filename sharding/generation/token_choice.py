"""Chooses tokens so that each depends only on its logits, its answer's seed and its position.

So another replica goes on with the same text. It uses the Gumbel-max trick, with noise for each token id: logits that
differ by rounding then change a choice only if two tokens are nearly tied.

Legend: R rows, V vocabulary, C candidates.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence

import torch
from torch import Tensor

from sharding.generation.batch import NOT_FINITE, SamplingRule

LIKELY = 256
"""So many of the most likely tokens are tried for top-p first, because sorting all takes milliseconds."""


def choose_tokens(logits_RV: Tensor, rules: Sequence[SamplingRule], positions: Sequence[int]) -> list[int]:
    """Return a token id for each row, or `NOT_FINITE`."""
    highest_R, tokens_R = logits_RV.max(-1)
    tokens = [
        token if math.isfinite(highest) else NOT_FINITE
        for highest, token in zip(highest_R.tolist(), tokens_R.tolist(), strict=True)
    ]
    for row, (rule, position) in enumerate(zip(rules, positions, strict=True)):
        if rule.temperature and tokens[row] != NOT_FINITE:
            tokens[row] = _drawn(logits_RV[row].cpu().double(), rule, position)
    return tokens


def _drawn(logits_V: Tensor, rule: SamplingRule, position: int) -> int:
    """Draw on the CPU, so that a seed means the same on all devices."""
    key = hashlib.blake2b(f"{rule.seed}/{position}".encode(), digest_size=8).digest()
    uniform_V = torch.rand(len(logits_V), generator=torch.Generator().manual_seed(int.from_bytes(key) >> 1))
    scores_V = (logits_V - logits_V.max()) / rule.temperature
    ids_C = _candidates(scores_V, rule)
    gumbel_C = -(-(uniform_V[ids_C].double() + 2.0**-25).log()).log()
    return int(ids_C[(scores_V[ids_C] + gumbel_C).argmax()])


def _candidates(scores_V: Tensor, rule: SamplingRule) -> Tensor:
    """Return the ids that top-k leaves, and of those the fewest that have top-p of their probability."""
    count = min(rule.top_k or len(scores_V), len(scores_V))
    ids_C = scores_V.topk(count).indices if count < len(scores_V) else torch.arange(count)
    if rule.top_p == 1:
        return ids_C
    shares_C = scores_V[ids_C].softmax(0)
    shares, places = shares_C.topk(min(LIKELY, count))
    if shares.sum() < rule.top_p:
        shares, places = shares_C.sort(descending=True, stable=True)
    return ids_C[places[shares.cumsum(0) - shares < rule.top_p]]
