"""Keeps the gradient of a stage's only replica on its device, which saves copying it to the host."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Protocol

from actors.steps.shared.arrays import MAX_AVERAGES, Float32, KeptGradient, sum_of_squares
from actors.steps.shared.effects import ExportGradient

if TYPE_CHECKING:
    pass


class AccumulatingEngine(Protocol):
    """The part of a `ShardEngine` that `KeptGradients` needs."""

    @property
    def counted(self) -> Collection[tuple[int, int]]:
        """Microbatches whose gradient is accumulated."""

    def keep_gradient(self) -> float:
        """Return the sum of the squares of this rank's part of the flat gradient, which stays on the device."""

    def export_gradient(self, out: Float32 | None = None) -> Float32:
        """Return a copy of that part; in `out`, if there is one."""


class KeptGradients:
    """Holds the gradients that stay in the shard of a stage's only replica; a `KeptGradient` stands for each.

    `keep` answers the protocol's request for the gradient, and `take` returns the decided gradient for the update. In
    between, the step's work may be discarded or continued, and a further gradient be reported. The voters may still
    decide on the earlier one, so up to `MAX_AVERAGES` of these rare gradients are copied to host memory. The newest one
    stays on the device. All ranks must make the same calls.
    """

    def __init__(self, engine: AccumulatingEngine) -> None:
        self._engine = engine
        self._newest: tuple[ExportGradient, KeptGradient] | None = None
        """The last request and its answer; None once the accumulated gradient may have changed."""
        self._copies: dict[int, Float32] = {}

    def keep(self, request: ExportGradient, export: Callable[[], Float32] | None = None) -> KeptGradient:
        """Answer a request. `export` returns its values, unless they are the accumulated gradient."""
        if self._newest is not None and self._newest[0] == dataclasses.replace(request, number=self._newest[0].number):
            return self._newest[1]
        self.detach()
        squares = sum_of_squares(self._copy(request.number, export())) if export else self._engine.keep_gradient()
        self._newest = request, KeptGradient(request.number, squares)
        return self._newest[1]

    def before_counting(self, key: tuple[int, int]) -> None:
        """Call this before a microbatch is added to the gradient. A repeat changes nothing, so it needs no copy."""
        if self._newest is not None and key not in self._engine.counted:
            self.detach()

    def detach(self) -> None:
        """Copy the newest kept gradient to the host, because the accumulated gradient is about to change."""
        newest = self._newest
        self._newest = None
        if newest is not None and newest[1].number not in self._copies:
            self._copy(newest[1].number, self._engine.export_gradient())

    def take(self, average: Float32 | KeptGradient) -> Float32 | None:
        """Return the values of the decided average, None for those on the device, and forget all gradients."""
        copies = self._copies
        newest = self._newest
        self._copies = {}
        self._newest = None
        if not isinstance(average, KeptGradient):
            return average
        if newest is not None and newest[1].number == average.number:
            return copies.get(average.number)
        return copies[average.number]

    def _copy(self, number: int, values: Float32) -> Float32:
        self._copies[number] = values
        if len(self._copies) > MAX_AVERAGES:
            del self._copies[next(iter(self._copies))]
        return values
