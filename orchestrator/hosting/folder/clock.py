"""The time as a club's commands get it. The simulation hands in its own."""

from __future__ import annotations

import time


class Clock:
    """That of this machine."""

    def monotonic(self) -> float:
        """Return a time in seconds that never goes back."""
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        """Wait. Raises KeyboardInterrupt."""
        time.sleep(seconds)


CLOCK = Clock()
