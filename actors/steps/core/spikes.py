"""Recognises a spike of the training loss. Pure."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from itertools import pairwise

KEPT = 16
FEWEST = 8
"""The losses that are compared with, and how many it takes to judge. Early ones are no measure of later ones."""
RISE = 0.2
CHANGES = 8.0
"""A spike exceeds the median loss by this share of it, and by this many times its usual change from step to step."""


class LossHistory:
    """The losses of the newest steps, as far as this process has seen them."""

    def __init__(self) -> None:
        self._losses: dict[int, float] = {}

    def add(self, step: int, loss: float) -> None:
        """Take the loss of a committed step."""
        self._losses[step] = loss
        if len(self._losses) > KEPT:
            del self._losses[min(self._losses)]

    def forget_from(self, step: int) -> None:
        """Drop the losses of this step and all later ones."""
        self._losses = {one: loss for one, loss in self._losses.items() if one < step}

    def spike(self, losses: Sequence[float]) -> tuple[float, float] | None:
        """Return the first of the next steps' losses that is a spike, and the usual loss; None if there is none."""
        known = [loss for _, loss in sorted(self._losses.items())]
        for loss in losses:
            if len(known) >= FEWEST:
                usual = statistics.median(known[-FEWEST:])
                change = statistics.median(abs(after - before) for before, after in pairwise(known))
                if not loss <= usual + max(RISE * usual, CHANGES * change):
                    return loss, usual
            known = [*known, loss][-KEPT:]
        return None
