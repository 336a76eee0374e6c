"""A user's schedule as a table of points, which `optimizer.schedule_table` has as a text. Does not import torch.

Only the launcher calls the user's function. All others interpolate its table, with operations that IEEE 754 rounds
correctly. So replicas get the same bits whatever their math libraries, and no other machine needs the function.
"""

from __future__ import annotations

import base64
import struct
from bisect import bisect_right
from dataclasses import dataclass
from functools import lru_cache

_POINT = struct.Struct("<Id")


@dataclass(frozen=True)
class ScheduleTable:
    """The factors of `optimizer.lr` at some updates, which count from `optimizer.schedule_start`."""

    made_for: str
    """A digest of the name and the arguments of the function."""
    steps: tuple[int, ...]
    """Ascending, from 0."""
    factors: tuple[float, ...]

    def factor(self, step: int) -> float:
        """Return the factor of an update: on the line between two points, and constant after the last one."""
        before = bisect_right(self.steps, step) - 1
        if before == len(self.steps) - 1:
            return self.factors[before]
        share = (step - self.steps[before]) / (self.steps[before + 1] - self.steps[before])
        return self.factors[before] + share * (self.factors[before + 1] - self.factors[before])

    def as_text(self) -> str:
        """Return what `parse_schedule_table` reads: 16 characters for each point."""
        points = b"".join(map(_POINT.pack, self.steps, self.factors, strict=True))
        return f"{self.made_for}_{base64.urlsafe_b64encode(points).decode()}"


@lru_cache(maxsize=16)
def parse_schedule_table(text: str) -> ScheduleTable:
    """Return the table in a config. Raises ValueError if it is damaged."""
    made_for, _, points = text.partition("_")
    try:
        steps, factors = zip(*_POINT.iter_unpack(base64.urlsafe_b64decode(points)), strict=True)
        if steps[0] == 0 and list(steps) == sorted(set(steps)) and all(0 <= value < float("inf") for value in factors):
            return ScheduleTable(made_for, steps, factors)
    except ValueError, struct.error:
        pass
    raise ValueError("optimizer.schedule_table is malformed. Leave it out: the launcher sets it.")
