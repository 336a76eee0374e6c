"""A predicted and a measured duration."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class ComparedStep:
    """Seconds of a step."""

    predicted: float
    measured: float

    @property
    def error(self) -> float:
        """Relative error of the prediction."""
        return abs(self.predicted / self.measured - 1)

    def __str__(self) -> str:
        return f"predicted {self.predicted:.3f} s, measured {self.measured:.3f} s"
