"""Compares two ways to compute the same values, for the trials of a model or a block before its run."""

from __future__ import annotations

from torch import Tensor

TOLERANCE = 1e-4
"""The largest error of logits, relative to the largest logit. Gradients may have ten times as much."""


def is_near(found: Tensor, wanted: Tensor, tolerance: float = TOLERANCE, floor: float = 0.0) -> bool:
    """Whether values equal the wanted ones, within a tolerance that is relative to the largest."""
    return bool((found - wanted).abs().max() <= tolerance * wanted.abs().max().clamp_min(floor))
