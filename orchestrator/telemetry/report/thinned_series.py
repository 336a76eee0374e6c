"""A series over steps with a bounded number of points: all of a short run, and a selection of a long one.

A report must stay small however long its run lasts, but its charts should still show every spike. So *thinning* keeps
the peaks of each interval of steps, beside one regular sample.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

MAX_POINTS = 1000
"""A series with more points is thinned."""
MAX_INTERVALS = 200
"""The most intervals of a thinned series. With four points each and the newest ones, room for 100 points is left."""
NEWEST = 100
"""Points at the end that are never thinned."""
T = TypeVar("T")
Key = tuple[int, int]
"""Step and commit."""
Measure = Callable[[T], float | None]


class ThinnedSeries[T]:
    """Cuts the steps into intervals of `every` steps, and keeps the first point and the peaks of each.

    `every` is a power of two, so when it doubles, two intervals merge and the peaks of both are at hand. The selection
    therefore does not depend on the order in which points arrive, and `tessera verify` can repeat it.

    Args:
        peaks: at most three figures; the point with the highest value in an interval stays.
        extremes: figures whose highest value in the whole series stays.
        every: width of the intervals to begin with.
    """

    def __init__(self, peaks: Sequence[Measure[T]], extremes: Sequence[Measure[T]] = (), every: int = 1) -> None:
        self._peaks = peaks
        self._extremes = extremes
        self._points: dict[Key, T] = {}
        self.every = every
        """1 while the series has all points."""

    def get(self, key: Key) -> T | None:
        """Return a point; None if it was never added, or is not kept."""
        return self._points.get(key)

    def put(self, key: Key, point: T) -> None:
        """Add or replace a point."""
        self._points[key] = point
        if len(self._points) > MAX_POINTS:
            self.every = max(self.every, 2)
            self._thin()

    def discard(self, key: Key) -> None:
        """Remove a point if it is there."""
        self._points.pop(key, None)

    def items(self) -> list[tuple[Key, T]]:
        """Return the points in order. This may double `every`."""
        if self.every > 1:
            self._thin()
        return [(key, self._points[key]) for key in sorted(self._points)]

    def selected(self) -> set[Key]:
        """Return the first point and the peaks of each interval."""
        intervals: dict[int, list[Key]] = {}
        for key in sorted(self._points):
            intervals.setdefault(key[0] // self.every, []).append(key)
        return {key for keys in intervals.values() for key in (keys[0], *self._highest(keys, self._peaks))}

    def _thin(self) -> None:
        keys = sorted(self._points)
        while len({step // self.every for step, _ in keys}) > MAX_INTERVALS:
            self.every *= 2
        kept = {*self.selected(), *keys[-NEWEST:], *self._highest(keys, self._extremes)}
        self._points = {key: self._points[key] for key in kept}

    def _highest(self, keys: Sequence[Key], measures: Iterable[Measure[T]]) -> list[Key]:
        if not keys:
            return []
        return [max(keys, key=lambda key: _height(measure(self._points[key]))) for measure in measures]


def _height(value: float | None) -> float:
    """Return a value for comparing peaks. A missing one is lowest, and NaN is highest: there the run has diverged."""
    if value is None:
        return -math.inf
    return math.inf if math.isnan(value) else value


def can_be_thinned(every: int, span: int) -> bool:
    """Whether a series whose points were spread over `span` steps can have reached intervals of this width."""
    is_power_of_two = every >= 2 and every & (every - 1) == 0
    # The width doubles only when the half width gives more than MAX_INTERVALS intervals.
    # A span touches at most `span // width + 2` of them.
    return is_power_of_two and span >= MAX_POINTS and span // (every // 2) + 2 > MAX_INTERVALS
