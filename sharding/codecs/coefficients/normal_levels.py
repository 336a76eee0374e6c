"""The best levels for normally distributed values: those of Lloyd and Max (Max 1960, Lloyd 1982)."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from statistics import NormalDist

ROUNDS = 200
"""The iterations that alternate between thresholds and levels. The first guess is already close to the result."""


@dataclass(frozen=True)
class NormalLevels:
    """How values of mean 0 and variance 1 are rounded to codes."""

    thresholds: tuple[float, ...]
    """A value's code is the number of thresholds below it."""
    levels: tuple[float, ...]
    """Value of each code: the mean of all values that have it."""

    @property
    def error(self) -> float:
        """Mean squared error."""
        normal = NormalDist()
        edges = (-math.inf, *self.thresholds, math.inf)
        shares = [normal.cdf(high) - normal.cdf(low) for low, high in pairwise(edges)]
        return 1 - sum(share * level**2 for share, level in zip(shares, self.levels, strict=True))


@cache
def normal_levels(bits: int) -> NormalLevels:
    """Return the levels for codes of this many bits."""
    normal = NormalDist()
    count = 1 << bits
    # With many levels, the best density of levels is the cube root of that of the values.
    thresholds = [math.sqrt(3) * normal.inv_cdf(number / count) for number in range(1, count)]
    for _ in range(ROUNDS):
        levels = [_mean(low, high) for low, high in pairwise((-math.inf, *thresholds, math.inf))]
        thresholds = [(low + high) / 2 for low, high in pairwise(levels)]
    return NormalLevels(tuple(thresholds), tuple(levels))


def _mean(low: float, high: float) -> float:
    """Return the mean of the normally distributed values between two thresholds."""
    normal = NormalDist()
    return (normal.pdf(low) - normal.pdf(high)) / (normal.cdf(high) - normal.cdf(low))
