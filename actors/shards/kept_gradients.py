"""Gradients that stay in the shard, because its participant is the only replica of its stage."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection
from typing import Protocol

import numpy as np

from actors.steps.averaging.replica_round import MAX_AVERAGES
from actors.steps.core.arrays import CHUNK, Float32, KeptGradient
from actors.steps.core.effects import ExportGradient


class AccumulatingEngine(Protocol):
    """What is needed here of a `ShardEngine`."""

    @property
    def counted(self) -> Collection[tuple[int, int]]:
        """Microbatches whose gradient is accumulated."""


class KeptGradients:
    """The gradients of a step for which a `KeptGradient` stands. All ranks must make the same calls.

    A decision may name one that was reported before the step's work was discarded or continued. So they are kept until
    an update.
    """

    def __init__(self, engine: AccumulatingEngine) -> None:
        self._engine = engine
        self._newest: tuple[ExportGradient, KeptGradient] | None = None
        """Request and answer, while another such request would have the same values."""
        self._copies: dict[int, Float32] = {}

    def keep(self, request: ExportGradient, export: Callable[[], Float32]) -> KeptGradient:
        """Answer a request. `export` returns its values."""
        if self._newest is not None and self._newest[0] == dataclasses.replace(request, number=self._newest[0].number):
            return self._newest[1]
        self.detach()
        self._newest = request, KeptGradient(request.number, _sum_of_squares(self._copy(request.number, export())))
        return self._newest[1]

    def before_counting(self, key: tuple[int, int]) -> None:
        """A microbatch is about to be counted, unless it is a repeat."""
        if self._newest is not None and key not in self._engine.counted:
            self.detach()

    def detach(self) -> None:
        """The accumulated gradient is about to change."""
        self._newest = None

    def take(self, average: Float32 | KeptGradient) -> Float32:
        """Return the values of the decided average, and forget all gradients."""
        copies, self._copies, self._newest = self._copies, {}, None
        return copies[average.number] if isinstance(average, KeptGradient) else average

    def _copy(self, number: int, values: Float32) -> Float32:
        self._copies[number] = values
        if len(self._copies) > MAX_AVERAGES:
            del self._copies[next(iter(self._copies))]
        return values


def _sum_of_squares(values: Float32) -> float:
    chunks = (values[begin : begin + CHUNK].astype(np.float64) for begin in range(0, len(values), CHUNK))
    return sum((float(np.dot(wide, wide)) for wide in chunks), 0.0)
