"""Recognises a spike of the training loss. Pure."""

from __future__ import annotations

import math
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

    def add_round(self, step: int, losses: Sequence[float]) -> None:
        """Take the losses of a committed round. A spike that has begun at its end must not become the usual loss."""
        highest = (1 + RISE) * statistics.median_high(losses)
        for single, loss in enumerate(losses, step):
            self.add(single, min(loss, highest))

    def spike(self, losses: Sequence[float]) -> tuple[float, float] | None:
        """Return the median of the next round's losses and the usual loss, if that is a spike; else None.

        A few bad steps of one replica do little to the round's average, and are not worth a rollback.
        """
        known = [loss for _, loss in sorted(self._losses.items())]
        if len(known) < FEWEST or not losses:
            return None
        loss = sorted(losses, key=lambda loss: (math.isnan(loss), loss))[len(losses) // 2]
        usual = statistics.median(known[-FEWEST:])
        change = statistics.median(abs(after - before) for before, after in pairwise(known))
        return None if loss <= usual + max(RISE * usual, CHANGES * change) else (loss, usual)
