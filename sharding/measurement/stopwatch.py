"""Adds up the time of one shard by activity. Does not import torch."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import StrEnum
from typing import Any, Protocol


class Activity(StrEnum):
    """What a shard spends time on."""

    FORWARD = "forward"
    BACKWARD = "backward"
    OPTIMIZER = "optimizer"
    CODEC = "codec"
    """Encoding and decoding tensors for other stages, copies from and to a GPU included."""
    OTHER = "other"
    """Exporting, loading, saving and hashing state and gradients."""


class Mark(Protocol):
    """A place in a device's queue of kernels, such as an event of CUDA."""

    def query(self) -> bool:
        """Whether the device has got here."""

    def elapsed_time(self, end_event: Any) -> float:
        """Return the milliseconds up to a later mark."""


class Stopwatch:
    """Counts each second for one activity, the innermost of those that are under way. Not thread-safe.

    Args:
        synchronize: waits until the device has finished what it was given. Kernels on a GPU run after the call that
            starts them, so without it their time would count for a later activity.
        clock: seconds.
        mark: lets a device take the time itself, so that nobody has to wait for it; returns None if it cannot. The
            seconds are then counted once the device has got that far.
    """

    def __init__(
        self,
        synchronize: Callable[[], None] = lambda: None,
        clock: Callable[[], float] = time.perf_counter,
        mark: Callable[[], Mark | None] = lambda: None,
    ) -> None:
        self.seconds = dict.fromkeys(Activity, 0.0)
        """The time of each activity since the start."""
        self._synchronize = synchronize
        self._clock = clock
        self._activity: Activity | None = None
        self._since = 0.0
        self._mark = mark
        self._marks: deque[tuple[Mark, Activity | None]] = deque()

    @contextmanager
    def during(self, activity: Activity) -> Iterator[None]:
        """Count the time inside this context for an activity."""
        outer = self._switch(activity)
        try:
            yield
        finally:
            self._switch(outer)

    def _switch(self, activity: Activity | None) -> Activity | None:
        """Begin another activity; return the one before."""
        self._synchronize()
        mark = self._mark()
        now = self._clock()
        before = self._activity
        if mark is not None:
            self._marks.append((mark, activity))
            self._count_reached()
        elif before is not None:
            self.seconds[before] += now - self._since
        self._activity = activity
        self._since = now
        return before

    def _count_reached(self) -> None:
        """Add the time between each two consecutive marks that the device has passed to their activity."""
        while len(self._marks) > 1 and self._marks[1][0].query():
            began, activity = self._marks.popleft()
            if activity is not None:
                self.seconds[activity] += began.elapsed_time(self._marks[0][0]) / 1000
