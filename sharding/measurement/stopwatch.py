"""Adds up the time of one shard by activity. Does not import torch."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import StrEnum


class Activity(StrEnum):
    """What a shard spends time on."""

    FORWARD = "forward"
    BACKWARD = "backward"
    OPTIMIZER = "optimizer"
    CODEC = "codec"
    """Encoding and decoding tensors for other stages, copies from and to a GPU included."""
    OTHER = "other"
    """Exporting, loading, saving and hashing state and gradients."""


class Stopwatch:
    """Counts each second for one activity, the innermost of those that are under way. Not thread-safe.

    Args:
        synchronize: waits until the device has finished what it was given. Kernels on a GPU run after the call that
            starts them, so without it their time would count for a later activity.
        clock: seconds.
    """

    def __init__(
        self, synchronize: Callable[[], None] = lambda: None, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self.seconds = dict.fromkeys(Activity, 0.0)
        """The time of each activity since the start."""
        self._synchronize = synchronize
        self._clock = clock
        self._activity: Activity | None = None
        self._since = 0.0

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
        now = self._clock()
        before = self._activity
        if before is not None:
            self.seconds[before] += now - self._since
        self._activity = activity
        self._since = now
        return before
