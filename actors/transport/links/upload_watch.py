"""Measures an upload by the bytes that wait in the kernel for the line.

TLS and the kernel take a mebibyte or more of each connection at once, which is all that an average has under way to
one peer. So the time in which messages wait for the socket says little about an uplink, however thin it is.

A link's lane for tensors therefore calls `UploadWatch.start` when it has written. The watch then samples the kernel's
count of unsent bytes, and reports the intervals from which `busy_time.py` estimates the uplink's bandwidth.
"""

from __future__ import annotations

from collections.abc import Callable

from actors.transport.connections.sockets import (
    SendState,
)
from actors.transport.links.uplink_scheduler import Timer, TimerLoop

SAMPLE_S = 0.025
"""The time between two samples of a connection whose bytes wait. A shorter wait is not counted."""


class UploadWatch:
    """Counts the intervals at whose beginning and end bytes of one connection have waited to be sent.

    Args:
        clock: the event loop.
        read: returns the connection's state; None if it is closed, or if the system does not say it.
        is_queued: whether messages also wait in front of the socket.
        count: takes the bytes that were sent in an interval, its beginning and its end.
    """

    def __init__(
        self,
        clock: TimerLoop,
        read: Callable[[], SendState | None],
        is_queued: Callable[[], bool],
        count: Callable[[int, float, float], None],
    ) -> None:
        self._clock = clock
        self._read = read
        self._is_queued = is_queued
        self._count = count
        self._timer: Timer | None = None

    def start(self) -> None:
        """Start sampling after bytes were written, and go on until none waits."""
        if self._timer is None:
            self._continue(self._read(), self._clock.time())

    def stop(self) -> None:
        """Count nothing until the next `start`."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _continue(self, state: SendState | None, now: float) -> None:
        self._timer = None
        if state is not None and (state.unsent_bytes or self._is_queued()):
            self._timer = self._clock.call_at(now + SAMPLE_S, lambda: self._sample(state, now))

    def _sample(self, before: SendState, began: float) -> None:
        state = self._read()
        now = self._clock.time()
        if state is not None:
            # A peer that is too busy to read says nothing about a line, unless it holds up more than the buffers take.
            waits_for_line = state.unsent_bytes > 0 and state.receiver_limited_us == before.receiver_limited_us
            if waits_for_line or self._is_queued():
                self._count(state.sent_bytes - before.sent_bytes, began, now)
        self._continue(state, now)
