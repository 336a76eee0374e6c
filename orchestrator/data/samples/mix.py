"""Decides which source of `data.mix` gives each sample, so that every source gets exactly its share.

The source follows from the sample's number alone, so all participants agree without any state.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction


def shares_of(weights: Sequence[float]) -> list[Fraction]:
    """Return the weights as they were written, divided by their sum: 0.75 and 0.25 are 3 and 1."""
    exact = [Fraction(str(weight)) for weight in weights]
    return [weight / sum(exact) for weight in exact]


def turn(shares: Sequence[Fraction], sample: int) -> tuple[int, int]:
    """Return the source of a sample, and how many earlier samples are of that source.

    The first source has `ceil(n * share)` of the first n samples, as in Bresenham's line algorithm, and the others
    divide the rest in the same way. With ascending shares, the first samples have each source once.
    """
    left = Fraction(1)
    for source, share in enumerate(shares[:-1]):
        before = math.ceil(sample * share / left)
        if math.ceil((sample + 1) * share / left) > before:
            return source, before
        sample = sample - before
        left = left - share
    return len(shares) - 1, sample


def taken(shares: Sequence[Fraction], samples: int) -> list[int]:
    """Return how many of the first `samples` samples each source has, when they take turns by `turn`."""
    counts = []
    left = Fraction(1)
    for share in shares:
        counts.append(math.ceil(samples * share / left))
        samples -= counts[-1]
        left -= share
    return counts
