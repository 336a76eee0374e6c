"""Decides when received messages are acknowledged: several at once, as TCP does."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

_MAX_BYTES, _MAX_MESSAGES, _MAX_DELAY_S = 1 << 20, 64, 0.1


class DelayedAck:
    """Calls `acknowledge` after some bytes, messages or time."""

    def __init__(self, acknowledge: Callable[[], None]) -> None:
        self._acknowledge = acknowledge
        self._bytes = self._messages = 0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, nbytes: int) -> None:
        """A message has arrived."""
        self._messages += 1
        self._bytes += nbytes
        if self._bytes >= _MAX_BYTES or self._messages >= _MAX_MESSAGES:
            self._due()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_MAX_DELAY_S, self._due)

    def clear(self) -> None:
        """Nothing is left to acknowledge."""
        self._bytes = self._messages = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _due(self) -> None:
        self.clear()
        self._acknowledge()
