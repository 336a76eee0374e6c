"""Time and repeated work, as the commands that take part get them. The simulation hands in its own."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterator

log = logging.getLogger("tessera.hosting")
JOIN_S = 6.0
"""A thread that has not ended after this time waits for an address that does not answer."""


class Clock:
    """The clock of this machine."""

    def monotonic(self) -> float:
        """Return a time in seconds that never goes back."""
        return time.monotonic()

    def wall(self) -> float:
        """Return the Unix time."""
        return time.time()

    def sleep(self, seconds: float) -> None:
        """Wait. Raises KeyboardInterrupt."""
        time.sleep(seconds)


CLOCK = Clock()


def logging_failures[**Given](work: Callable[Given, object], name: str) -> Callable[Given, None]:
    """Return `work` with its OSError and ValueError logged, each once. A later call may succeed."""
    problem = ""

    def logged(*given: Given.args, **options: Given.kwargs) -> None:
        nonlocal problem
        try:
            work(*given, **options)
        except (OSError, ValueError) as error:
            if str(error) != problem:
                log.warning("The %s cannot be followed now: %s", name, error)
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
