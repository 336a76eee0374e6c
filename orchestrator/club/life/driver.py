"""Runs the state machine of a host or a guest."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from typing import Protocol

from orchestrator.club.life.events import Effect, Event
from orchestrator.tickets.joining.clock import repeating

log = logging.getLogger("tessera.hosting")
TICK_S = 1.0
Repeat = Callable[[Callable[[], object], float, str], AbstractContextManager[None]]
"""A function with the arguments of `repeating`."""


class Life(Protocol):
    """`HostLife` or `GuestLife`."""

    def handle(self, now: float, event: Event) -> list[Effect]:
        """Return the effects of an event."""


class LifeDriver:
    """Feeds events to a state machine, and carries out its effects. Any thread may call it.

    Args:
        life: the state machine.
        execute: carries out an effect, and returns the event that answers it, if any.
        clock: returns the time in seconds, in place of the machine's.
    """

    def __init__(
        self, life: Life, execute: Callable[[Effect], Event | None], clock: Callable[[], float] | None = None
    ) -> None:
        self._life = life
        self._execute = execute
        self._clock = clock or time.monotonic
        self._lock = threading.Lock()

    def tell(self, event: Event) -> None:
        """Handle an event and all that follow from it. Raises what `execute` does."""
        events = [event]
        while events:
            with self._lock:  # not around the effects, which may wait for the network
                effects = self._life.handle(self._clock(), events.pop(0))
            events += filter(None, map(self._execute, effects))

    def in_background(
        self, events: Callable[[], Iterable[Event]], repeat: Repeat = repeating
    ) -> AbstractContextManager[None]:
        """Tell the state machine of these events every second, while the block runs this machine's participant."""

        def watch() -> None:
            for event in events():
                self.tell(event)

        return repeat(watch, TICK_S, "notices")
