"""The step protocol's timers, whose timeouts adapt to how long such waits have taken.

A step may take milliseconds or minutes, so no fixed timeout fits. Each wait has a *kind*, and its timeout is a multiple
of the longest recent wait of that kind. The timers read no clock: callers pass the time in, and poll `expired`. Halfway
to a timeout, `overdue_peers` names the awaited peer, so that gossip can probe it.
"""

from __future__ import annotations

import math
from collections.abc import Hashable
from dataclasses import dataclass

FIRST = 6.0
"""Timeout before anything was measured, in shortest timeouts: the first computation warms up caches and compilers."""
FACTOR = 10.0
"""Timeout afterwards, as a multiple of the longest such wait."""
FADE = 0.99
"""Factor by which a measured time fades with each later wait: a slow hour does not lengthen all later timeouts."""
MAX_DOUBLINGS = 5
"""A timeout is doubled at most this often in one step."""
SUSPECT_AT = 0.5
"""Share of the timeout after which the mesh probes the peer that is awaited."""


@dataclass(slots=True)
class Wait:
    """A running timer. Without a `kind`, it has a fixed length."""

    kind: str
    since: float
    deadline: float
    text: str
    peer: str
    hinted: bool = False
    longest: float = 0.0
    """Longest time between two signs of progress, in seconds."""

    def hint_at(self) -> float:
        """When the peer becomes suspect; infinite if no peer is awaited, or it was reported before."""
        if self.hinted or not self.peer:
            return math.inf
        return self.since + SUSPECT_AT * (self.deadline - self.since)


class Backoff:
    """Doubles the timeouts of a step's microbatches when one expires, as TCP does (RFC 6298).

    A late microbatch is sent again. If it was only waiting for a slow link, its copy makes the queue longer. Without
    longer timeouts, none would ever be in time again.
    """

    def __init__(self) -> None:
        self._doublings = 0
        self._started: dict[Hashable, int] = {}
        """Timer -> the doublings with which it was started."""

    def factor(self, key: Hashable) -> float:
        """Return by how much the timeout of a timer that starts now is longer than usual."""
        self._started[key] = self._doublings
        return 2.0**self._doublings

    def expired(self, key: Hashable) -> None:
        """Double later timeouts after an expiry. Timers started with the same factor double them only once."""
        self._doublings = min(MAX_DOUBLINGS, max(self._doublings, self._started.get(key, 0) + 1))


class AdaptiveTimeouts:
    """Keeps the running timers, and adapts the timeout of each kind to what such waits have taken so far.

    A timer has a key, such as `("hash",)`. `start` opens an adaptive timer, and `after` one of a fixed length. `done`
    ends it and learns from its duration, `cancel` ends it without that, and otherwise `expired` returns it. With a
    floor of 5 s, the first wait of a kind may take 30 s. If it has taken 2 s, the next one may take 20 s.

    Args:
        floor_s: the shortest timeout in seconds (from the network profile).
    """

    def __init__(self, floor_s: float) -> None:
        self._floor = floor_s
        self._longest: dict[str, float] = {}
        self._open: dict[Hashable, Wait] = {}
        self._failures: dict[str, int] = {}
        """How many waits of each kind were given up since one has ended well."""

    def timeout(self, kind: str, depth: int = 1) -> float:
        """Return the timeout in seconds. `depth`: number of such waits that it contains, one inside the other."""
        longest = self._longest.get(kind)
        unit = self._floor * FIRST if longest is None else max(self._floor, FACTOR * longest)
        return unit * max(1, depth)

    def failed(self, kind: str) -> None:
        """Double the next timeout of a kind, after a wait was given up, so that slow work can finish at last."""
        self._failures[kind] = self._failures.get(kind, 0) + 1

    def growth(self, kind: str) -> float:
        """Return the factor by which failures have lengthened the timeouts of a kind."""
        return 2.0 ** self._failures.get(kind, 0)

    def start(
        self,
        now: float,
        key: Hashable,
        kind: str,
        text: str,
        depth: int = 1,
        peer: str = "",
        times: float = 1.0,
        extra_s: float = 0.0,
    ) -> None:
        """Start a timer.

        `text` says what is awaited and from whom; `peer` has to act for the wait to end; `times` and `extra_s` lengthen
        the timeout.
        """
        seconds = self.growth(kind) * (times * self.timeout(kind, depth) + extra_s)
        self._open[key] = Wait(kind, now, now + seconds, text, peer)

    def after(self, now: float, key: Hashable, seconds: float, text: str, peer: str = "") -> None:
        """Start a timer of a given length."""
        self._open[key] = Wait("", now, now + seconds, text, peer)

    def waits(self) -> list[Wait]:
        """Return the timers that wait for work or for a message."""
        return [wait for wait in self._open.values() if wait.kind]

    def is_running(self, key: Hashable) -> bool:
        """Whether a timer is running."""
        return key in self._open

    def restart(self, now: float, key: Hashable) -> None:
        """Give a timer its full time again, after a sign of progress."""
        wait = self._open.get(key)
        if wait is not None:
            wait.longest = max(wait.longest, now - wait.since)
            wait.deadline += now - wait.since
            wait.since = now
            wait.hinted = False

    def done(self, now: float, key: Hashable, depth: int = 1) -> None:
        """Stop a timer because what it awaited has come, and learn from the time it took."""
        wait = self._open.pop(key, None)
        if wait is not None and wait.kind:
            took = max(wait.longest, now - wait.since) / max(1, depth)
            known = self._longest.get(wait.kind)
            has_failed = self._failures.pop(wait.kind, 0)
            # One wait that a fault made long must not lengthen all later timeouts at once. A second is no accident.
            if known is not None and not has_failed:
                took = min(took, 2 * max(known, self._floor / FACTOR))
            self._longest[wait.kind] = max(FADE * (known or 0.0), took)

    def clear(self) -> None:
        """Stop all timers. What was measured stays."""
        self._open.clear()

    def extend_after_stall(self, seconds: float, now: float = math.inf) -> None:
        """Postpone all timers after this process was stalled, since it could not hear the peers that it waits for.

        No wait begins later than `now`: messages that were read before the stall was noticed have started new ones.
        """
        for wait in self._open.values():
            missed = min(seconds, now - wait.since)
            wait.since += missed
            wait.deadline += missed

    def next_deadline(self) -> float | None:
        """Return when the next timer expires or its peer becomes suspect; None without timers."""
        earliest = math.inf
        for wait in self._open.values():  # asked after every event: a generator would take twice the time
            due = wait.deadline
            if wait.peer and not wait.hinted:
                due = wait.since + SUSPECT_AT * (due - wait.since)
            if due < earliest:
                earliest = due
        return None if earliest == math.inf else earliest

    def overdue_peers(self, now: float) -> dict[str, str]:
        """Return peers that are awaited for half of a timeout, each reported once, with what is awaited."""
        awaited: dict[str, str] = {}
        for wait in self._open.values():
            if wait.hint_at() <= now:
                wait.hinted = True
                awaited.setdefault(wait.peer, f"{wait.text} (waited {now - wait.since:.0f} s)")
        return awaited

    def cancel(self, key: Hashable) -> None:
        """Stop a timer without learning from it."""
        self._open.pop(key, None)

    def expired(self, now: float) -> list[tuple[Hashable, str]]:
        """Stop the expired timers; return their keys and what was awaited, the longest overdue first."""
        overdue = [(key, wait) for key, wait in self._open.items() if wait.deadline <= now]
        for key, _ in overdue:
            del self._open[key]
        overdue.sort(key=lambda pair: pair[1].deadline)
        return [(key, f"{wait.text} (waited {now - wait.since:.0f} s)") for key, wait in overdue]
