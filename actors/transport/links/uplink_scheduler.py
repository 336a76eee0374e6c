"""Shares one uplink between the links of a transport: background messages yield to ordinary bulk messages of all links.

*Background* messages carry state transfers, and *ordinary* ones the tensors of the training. Both use a link's *bulk
lane*, whose outbox asks `may_begin` before it starts a background message.

TCP divides an uplink evenly between connections, so a chunk of state for one peer slows an activation for another. A
background message that has started is finished. The next one starts only when no bulk lane has ordinary messages that
its socket has not taken. The wait is bounded, because another lane may be slow only because of its peer's downlink.

Bytes that a socket has taken are not counted: background messages may start while the kernel still sends them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

MAX_WAIT_S = 1.0
"""The longest time that a background message waits for other lanes. Messages of a mebibyte then get at least 8 Mbit/s.
Higher slows them beside a slow peer; lower slows activations if this participant's uplink is slow."""
_SLACK_S = 0.001
"""Event loops may call timers this much early."""


class BulkLane(Protocol):
    """What the scheduler needs of a lane."""

    @property
    def has_ordinary(self) -> bool:
        """Whether it has ordinary messages that its socket has not taken."""

    def pump(self) -> None:
        """Send what it may send."""


class Timer(Protocol):
    """A timer that can be cancelled."""

    def cancel(self) -> None:
        """Do not call the callback."""


class TimerLoop(Protocol):
    """The part of an event loop that the scheduler uses."""

    def time(self) -> float:
        """Seconds."""

    def call_at(self, when: float, callback: Callable[[], object], /) -> Timer:
        """Call at a time of this clock; soon, but not within this call, if the time has passed."""


class UplinkScheduler:
    """Decides when background messages may start, and wakes the lanes that have to wait."""

    def __init__(self, clock: TimerLoop, max_wait_s: float = MAX_WAIT_S) -> None:
        self.max_wait_s = max_wait_s
        self._clock = clock
        self._lanes: list[BulkLane] = []
        self._waiting_since: dict[BulkLane, float] = {}
        """When each lane first asked for its next background message."""
        self._waiting: dict[BulkLane, None] = {}
        """Lanes to wake, in the order in which they asked."""
        self._timer: Timer | None = None
        self._wake_at = 0.0

    def add(self, lane: BulkLane) -> None:
        """Take a lane's ordinary messages into account."""
        self._lanes.append(lane)

    def remove(self, lane: BulkLane) -> None:
        """Forget a lane that was closed."""
        self._lanes.remove(lane)
        self.reset(lane)

    def reset(self, lane: BulkLane) -> None:
        """Stop a lane's wait, because it has dropped its messages."""
        self._waiting_since.pop(lane, None)
        self._waiting.pop(lane, None)
        self.on_drained()

    def may_begin(self, lane: BulkLane) -> bool:
        """Return whether a lane may start one background message. After a no, its `pump` is called later."""
        now = self._clock.time()
        due = self._waiting_since.setdefault(lane, now) + self.max_wait_s
        if due <= now + _SLACK_S or not self._any_ordinary():
            del self._waiting_since[lane]
            self._waiting.pop(lane, None)
            return True
        self._waiting[lane] = None
        self._set_timer(due)
        return False

    def on_drained(self) -> None:
        """Wake the waiting lanes if no ordinary message is left. Call it when a lane may have handed over its last."""
        if self._waiting and not self._any_ordinary():
            self._set_timer(self._clock.time())

    def close(self) -> None:
        """Wake no lane after this."""
        self._waiting.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _any_ordinary(self) -> bool:
        return any(lane.has_ordinary for lane in self._lanes)

    def _set_timer(self, at: float) -> None:
        if self._timer is not None:
            if self._wake_at <= at:
                return
            self._timer.cancel()
        self._wake_at = at
        self._timer = self._clock.call_at(at, self._wake)

    def _wake(self) -> None:
        """Let all waiting lanes try again. A lane that still may not start asks again, and so waits again."""
        self._timer = None
        waiting = self._waiting
        self._waiting = {}
        for lane in waiting:
            lane.pump()
