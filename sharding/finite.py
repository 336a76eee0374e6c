"""Detects NaN and infinite values in the passes of a stage. It needs no torch, so simulated engines use it too."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any

import numpy as np
import numpy.typing as npt

CHUNK = 1 << 18
"""The elements that are tested at once, so that a whole gradient needs no mask of its size."""


class InputNotFiniteError(ArithmeticError):
    """A pass was not begun, because a neighbour's activation or gradient is not finite. All ranks raise it."""


class Place(StrEnum):
    """A module of a stage."""

    EMBEDDING = "the embedding"
    LAYER = "layer"
    HEAD = "the head"
    LOSS = "the loss"
    """A custom loss."""


@dataclass(frozen=True)
class Origin:
    """Where a pass has first had a value that is not finite."""

    place: Place
    layer: int = -1
    """The layer's number, counted from 0 in the whole model, as in the names of parameters."""
    is_backward: bool = False
    rows: tuple[int, ...] = ()
    """The rows of the microbatch that have such a value; none if that is not known."""

    def __str__(self) -> str:
        place = f"layer {self.layer}" if self.place is Place.LAYER else str(self.place)
        return f"the backward pass of {place}" if self.is_backward else place


def are_finite(arrays: Iterable[npt.NDArray[Any]]) -> bool:
    """Whether all floating-point values in these arrays are finite."""
    vectors = (array.reshape(-1) for array in arrays if array.dtype.kind == "f")
    return all(np.isfinite(flat[at : at + CHUNK]).all() for flat in vectors for at in range(0, len(flat), CHUNK))


class FiniteGuard:
    """Tests the inputs and results of one rank's pass for values that are not finite.

    A bad input ends the pass before anything is accumulated, so the ranks have to agree on it. A bad result is only
    noted, and the pass goes on: the other ranks wait for this one in their collective calls.

    Args:
        on_all_ranks: returns whether its argument is true on every rank. A collective call.
    """

    def __init__(self, on_all_ranks: Callable[[bool], bool] = bool) -> None:
        self._on_all_ranks = on_all_ranks
        self.is_on = False
        """Whether the pass under way is tested."""
        self.has_bad_result = False
        """Whether this rank has computed something that is not finite in its last pass."""
        self.origin: Origin | None = None
        """Where the first such value arose, if that pass was traced."""
        self.tracing: Callable[[Callable[[Origin], None]], AbstractContextManager[None]] = lambda report: nullcontext()
        """Traces a pass; see `NotFiniteTracer`."""

    @contextmanager
    def during_pass(self, *, is_on: bool = True, traces: bool = False) -> Iterator[None]:
        """Test one pass. With `traces`, also find its `origin`."""
        self.is_on = is_on
        self.has_bad_result = False
        self.origin = None
        try:
            with self.tracing(self._found) if traces else nullcontext():
                yield
        finally:
            self.is_on = False

    def _found(self, origin: Origin) -> None:
        # The gradients of weights are not tested otherwise until the step's end, when no microbatch can be named.
        self.has_bad_result |= origin.is_backward
        first = self.origin or origin
        self.origin = replace(first, rows=first.rows or origin.rows)

    def test_input(self, is_finite: Callable[[], bool]) -> None:
        """Raise InputNotFiniteError unless the input is finite on every rank. A collective call."""
        if self.is_on and not self._on_all_ranks(is_finite()):
            raise InputNotFiniteError

    def test_result(self, is_finite: Callable[[], bool]) -> None:
        """Note a result that is not finite."""
        if self.is_on and not is_finite():
            self.has_bad_result = True
