"""Notices a validation loss that keeps rising.

That is a sign of overfitting. `Telemetry` passes each commit to `RisingValidation`, and reports the event that it
returns.
"""

from __future__ import annotations

import math

from actors.run_events.driver import ValidationRising

RISES = 2
"""A warning needs this many validations in a row with a higher loss than the one before."""
MARGIN = 0.02
"""The margin above the lowest loss, as a share of it. Less would report the noise of a training run that has
converged."""


class RisingValidation:
    """Follows the validation loss, and warns at most once after each new lowest loss."""

    def __init__(self) -> None:
        self._latest = self._lowest = (-1, math.inf)
        """Commit and loss."""
        self._rises = 0
        self._is_told = False

    def take(self, commit: int, loss: float | None) -> ValidationRising | None:
        """Take the validation loss of a commit, if it has one. Return a warning if one is due."""
        if loss is None or not math.isfinite(loss):
            return None
        self._rises = self._rises + 1 if commit > self._latest[0] and loss > self._latest[1] else 0
        self._latest = (commit, loss)
        if loss < self._lowest[1] or commit <= self._lowest[0]:  # or a rollback has undone the lowest
            self._lowest = self._latest
            self._is_told = False
        if self._is_told or self._rises < RISES or loss <= (1 + MARGIN) * self._lowest[1]:
            return None
        self._is_told = True
        return ValidationRising(*self._lowest, commit, loss)
