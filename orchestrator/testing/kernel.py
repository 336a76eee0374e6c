"""The virtual clock: a heap of scheduled calls, and one seeded source of randomness.

Everything in a simulated world happens as a call that `Kernel.run` makes. Time jumps from one call to the next, so
waiting costs nothing, and the same seed replays the same run.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable
from typing import Any

_push = heapq.heappush


class Kernel:
    """Runs calls in the order of their times, and at equal times in the order in which they were scheduled."""

    __slots__ = ("_count", "_heap", "events", "now", "rng")

    def __init__(self, seed: int) -> None:
        self.now = 0.0
        """Seconds since the beginning of the world."""
        self.rng = random.Random(seed)
        """The world's only source of randomness. Cores get their own, seeded from it."""
        self.events = 0
        """Calls so far."""
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._count = 0

    def at(self, when: float, call: Callable[..., None], *args: Any) -> None:
        """Schedule a call for a time; for the current time if that has passed."""
        self._count = count = self._count + 1
        _push(self._heap, (when if when > self.now else self.now, count, call, args))

    def after(self, seconds: float, call: Callable[..., None], *args: Any) -> None:
        """Schedule a call this much later."""
        self.at(self.now + seconds, call, *args)

    def run(self, until: float) -> None:
        """Let time pass until this time."""
        heap = self._heap
        pop = heapq.heappop
        while heap and heap[0][0] <= until:
            self.now, _, call, args = pop(heap)
            self.events += 1
            call(*args)
        self.now = max(self.now, until)
