"""What a participant gives to machines that measure their connection against it.

A request is `u8 wants a full answer | filler`. Its answer has `FRAME_BYTES`, or one byte; none if it is refused.
"""

from __future__ import annotations

import math

FRAME_BYTES = 32 << 10
MAX_BYTES, PERIOD_S = 32 << 20, 3600.0
"""Of all tests together, both directions. That is enough for two on fast lines, and for many on slow ones."""


class SpeedTests:
    """Counts the bytes of all tests."""

    def __init__(self) -> None:
        self.allowed = True
        """False if the machine's owner limits its traffic."""
        self._left, self._since = 0, -math.inf

    def answer(self, request: bytes, now: float) -> bytes:
        """Return the answer to a request; `now` in seconds."""
        if now >= self._since + PERIOD_S:
            self._left, self._since = MAX_BYTES, now
        if not self.allowed or self._left < FRAME_BYTES or len(request) > FRAME_BYTES:
            return b""
        self._left -= FRAME_BYTES
        return bytes(FRAME_BYTES if request[:1] == b"\1" else 1)
