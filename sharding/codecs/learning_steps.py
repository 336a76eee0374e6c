"""The steps whose messages `transform` learns from. Pure functions of the settings, so both sides agree. No torch.

The codec learns from sums over its messages. They travel unrounded with the replicas' average, and can be several
times as large as a rounded one. So a run that saves bytes divides its steps into *spans*, and collects sums only in the
last step of each. Spans grow with the age of the run, because the start needs short ones: there, the prediction of a
gradient is soon out of date, and then makes a training run diverge.
"""

from __future__ import annotations

from bisect import bisect_right
from functools import lru_cache

from sharding.config import AveragingConfig

EXACT = AveragingConfig()
"""The averaging settings with which a codec learns in every step."""
GROWTH = 0.125
"""A span has one step, and this share of the steps before it; more only if rounds grow faster."""


def rounds_between_sums(averaging: AveragingConfig) -> int:
    """Return how many full rounds a span has at most: 1, 4 and 8 with 32, 16 and 8 bits, and 16 with fewer."""
    return 1 if averaging.bits == 32 else 64 // max(4, averaging.bits)


def collects_sums(averaging: AveragingConfig, step: int) -> bool:
    """Whether the messages of a step are added to the sums."""
    ends, longest = _spans(averaging)
    if step < ends[-1]:  # the spans are still growing
        return step + 1 in ends
    return (step + 1 - ends[-1]) % longest == 0


def collecting_share(averaging: AveragingConfig, steps: int) -> float:
    """Return the share of a run's steps that collect sums."""
    ends, longest = _spans(averaging)
    if not steps:
        return 1.0
    growing_spans = bisect_right(ends, steps) - 1
    full_spans = max(0, steps - ends[-1]) // longest
    return (growing_spans + full_spans) / steps


def predicts_gradients(averaging: AveragingConfig) -> bool:
    """Whether the codec learns often enough at the start of a run to predict gradients safely."""
    if not averaging.has_local_steps:
        return averaging.bits == 32 or averaging.growth <= GROWTH
    return 0 < averaging.growth <= GROWTH


@lru_cache(maxsize=8)
def _spans(averaging: AveragingConfig) -> tuple[tuple[int, ...], int]:
    """Return 0 and the step after each span that is still growing, and the length of all later ones."""
    ends = [0]
    growth = max(GROWTH, averaging.growth)
    longest = averaging.interval * rounds_between_sums(averaging)
    while (length := 1 + int(growth * ends[-1])) < longest:
        ends.append(ends[-1] + length)
    return tuple(ends), longest
