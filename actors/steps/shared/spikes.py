"""Recognises a spike of the training loss, so that the run can roll back instead of training on. Pure.

`LossHistory` keeps the recent losses, and `spike` compares a new round with their median and their usual change from
step to step. `remembered_losses.py` carries the history from one leader to the next.
"""

from __future__ import annotations

import math
import statistics
import struct
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby, pairwise

from checkpoint.catalog import is_far_above
from checkpoint.format.best_step import MAX_LOSS

KEPT = 16
FEWEST = 8
"""The losses that are compared with, and how many it takes to judge. Early ones are no measure of later ones."""
RISE = 0.2
CHANGES = 8.0
"""A spike exceeds the median loss by this share of it, and by this many times its usual change from step to step."""
RECENT = 64
"""The newest losses that stay, because any of their commits may get a snapshot or a checkpoint."""
_SPAN = struct.Struct("<IH")
"""The first step and the length of consecutive losses, which follow as float32."""


class LossHistory:
    """The losses of the newest steps, and of those before the commits to which the run may return."""

    def __init__(self, losses: Mapping[int, float] | None = None) -> None:
        self._losses: dict[int, float] = {}
        for step, loss in (losses or {}).items():
            self.add(step, loss)

    def add(self, step: int, loss: float) -> None:
        """Record the loss of a committed step. A NaN or an absurdly large loss is ignored."""
        if abs(loss) <= MAX_LOSS:
            self._losses[step] = loss

    def forget_from(self, step: int) -> None:
        """Drop the losses of this step and all later ones."""
        self._losses = self.between(0, step)

    def between(self, first: int, stop: int) -> dict[int, float]:
        """Return the losses of a range of steps by step, in their order."""
        return {step: loss for step, loss in sorted(self._losses.items()) if first <= step < stop}

    def keep(self, newest: int, commits: Iterable[int]) -> None:
        """Drop all losses but the `RECENT` ones before the newest commit, and the `KEPT` before each other one."""
        wanted = set(range(newest - RECENT, newest)).union(*(range(commit - KEPT, commit) for commit in commits))
        self._losses = {step: loss for step, loss in self._losses.items() if step in wanted}

    def add_round(self, step: int, losses: Sequence[float]) -> None:
        """Record the losses of a committed round, capped, so that a spike at its end does not become the usual loss."""
        highest = (1 + RISE) * statistics.median_high(losses)
        for single, loss in enumerate(losses, step):
            self.add(single, min(loss, highest))

    def spike(self, losses: Sequence[float], *, fine_tuning: bool = False) -> tuple[float, float] | None:
        """Return the median of the next round's losses and the usual loss, if that is a spike; else None.

        A few bad steps of one replica do little to the round's average, and are not worth a rollback. Later in a run,
        fewer than `FEWEST` losses still show a divergence.
        """
        known = [loss for _, loss in sorted(self._losses.items())][-KEPT:]
        if not known or not losses:
            return None
        # The upper median, with NaN sorted as the highest value.
        loss = sorted(losses, key=lambda loss: (math.isnan(loss), loss))[len(losses) // 2]
        usual = statistics.median(known[-FEWEST:])
        if len(known) < FEWEST:
            has_diverged = max(self._losses) >= FEWEST and is_far_above(loss, max(known), fine_tuning=fine_tuning)
            return (loss, usual) if has_diverged else None
        change = statistics.median(abs(after - before) for before, after in pairwise(known))
        return None if loss <= usual + max(RISE * usual, CHANGES * change) else (loss, usual)

    def packed(self) -> bytes:
        """Return the form that a decision has: for each span of consecutive steps,

        | first step: uint32 | length: uint16 | a float32 loss for each step |
        """
        data = b""
        # Consecutive steps have the same difference from their position, and form one span.
        for _, places in groupby(enumerate(sorted(self._losses)), lambda place: place[1] - place[0]):
            steps = [step for _, step in places]
            data += _SPAN.pack(steps[0], len(steps)) + struct.pack(f"<{len(steps)}f", *map(self._losses.get, steps))
        return data

    @classmethod
    def unpacked(cls, data: bytes) -> LossHistory:
        """Read what `packed` has returned. Anything else gives an empty history."""
        losses: dict[int, float] = {}
        offset = 0
        try:
            while offset < len(data):
                first, count = _SPAN.unpack_from(data, offset)
                losses.update(enumerate(struct.unpack_from(f"<{count}f", data, offset + _SPAN.size), first))
                offset += _SPAN.size + 4 * count
        except struct.error:
            return cls()
        return cls(losses)
