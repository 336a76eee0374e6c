"""The rows of a live source, which the driver hands to the participants step by step."""

from __future__ import annotations

import zlib
from dataclasses import dataclass

import numpy as np

from actors.interface.token_source import Int32, StaleRowsError, TokenSource
from sharding.plan.steering import Steering


@dataclass(frozen=True)
class StepRows:
    """The rows of one step. They are compressed, since padding and a row's repeated values take most of the room."""

    data: bytes
    shape: tuple[int, ...]

    @classmethod
    def of(cls, rows: Int32) -> StepRows:
        """Compress an array [rows, T + 1, 1 + W], which has each token before its W numbers of columns."""
        return cls(zlib.compress(rows.astype("<i4").tobytes(), 1), rows.shape)

    def array(self) -> Int32:
        """Return the array that `of` has taken."""
        return np.frombuffer(zlib.decompress(self.data), "<i4").reshape(self.shape)


class LiveRows:
    """Implements `TokenSource` for the steps that it holds.

    Such a run does not validate. Only the check of a lossy codec before the first step asks for held-out rows, and it
    gets those of that step.
    """

    def __init__(self, fingerprint: str, microbatch_size: int) -> None:
        self.fingerprint = fingerprint
        self.steps: dict[int, StepRows] = {}
        self._size = microbatch_size
        self._opened: tuple[StepRows, Int32] | None = None

    def microbatch(self, step: int, index: int) -> Int32:
        """Return token ids of shape [B, T + 1]. Raises StaleRowsError."""
        return self._rows(step, index)[..., 0].copy()

    def microbatch_columns(self, step: int, index: int) -> Int32:
        """Return their columns, of shape [B, T + 1, W]. Raises StaleRowsError."""
        return self._rows(step, index)[..., 1:].copy()

    def validation(self, index: int) -> Int32:
        """Return token ids for the check of the codec."""
        return self.microbatch(0, index)

    def validation_columns(self, index: int) -> Int32:
        """Return their columns."""
        return self.microbatch_columns(0, index)

    def _rows(self, step: int, index: int) -> Int32:
        rows = self.steps.get(step)
        if rows is None:
            raise StaleRowsError(f"the rows of step {step} are not here")
        opened = self._opened  # another thread may replace it
        if opened is None or opened[0] is not rows:
            opened = self._opened = rows, rows.array()
        first = index * self._size % rows.shape[0]  # a check may have more microbatches than a step
        return opened[1][first : first + self._size]


@dataclass(frozen=True)
class OpenLiveRows:
    """Implements `SteerableOpener` for a live source."""

    fingerprint: str
    microbatch_size: int
    timeout_s: float
    """The time that the source has for a round."""

    def __call__(self) -> LiveRows:
        """Return a source without any rows yet."""
        return LiveRows(self.fingerprint, self.microbatch_size)

    def steered(self, tokens: TokenSource, steering: Steering) -> TokenSource:
        """Return the same rows. No change that such a run accepts concerns them."""
        return tokens
