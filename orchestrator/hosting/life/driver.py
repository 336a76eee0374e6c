"""Runs the state machine of a host or a guest."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from typing import ParamSpec, Protocol

from orchestrator.hosting.life.events import Effect, Event

log = logging.getLogger("tessera.hosting")
Given = ParamSpec("Given")
TICK_S = 1.0
JOIN_S = 6.0
"""A thread that has not ended after this time waits for an address that does not answer."""
Repeat = Callable[[Callable[[], object], float, str], AbstractContextManager[None]]
"""A function with the arguments of `repeating`."""


def logging_failures(work: Callable[Given, object], name: str) -> Callable[Given, None]:
    """Return `work` with its OSError and ValueError logged, each once. A later call may succeed."""
    problem = ""

    def logged(*given: Given.args, **options: Given.kwargs) -> None:
        nonlocal problem
        try:
            work(*given, **options)
        except (OSError, ValueError) as error:
            if str(error) != problem:
                log.warning("The club's %s cannot be followed now: %s", name, error)
            problem = str(error)

    return logged


@contextlib.contextmanager
def repeating(work: Callable[[], object], every_s: float, name: str) -> Iterator[None]:
    """Call `work` again and again in a thread while the block lasts; see `logging_failures`."""
    is_over = threading.Event()
    logged = logging_failures(work, name)

    def repeat() -> None:
        while not is_over.wait(every_s):
            logged()

    thread = threading.Thread(target=repeat, name=name, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join(JOIN_S)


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
