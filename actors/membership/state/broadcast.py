"""The broadcast queue: each statement is sent a bounded number of times, the least sent one first.

Whatever a member learns by gossip, it queues here to pass it on. Gossip messages and pings `take` as many statements as
fit. A statement's *subject* is the member that it is about, and `wire` is its signed bytes.
"""

from __future__ import annotations

import heapq
from dataclasses import dataclass

MAX_BROADCASTS = 8192
"""Above this many broadcasts, the most sent statement is dropped; push-pull still carries it."""


@dataclass(slots=True)
class _Broadcast:
    wire: bytes
    number: int
    """Higher for later statements."""
    max_heard: int
    """Dropped after it was received this many times from others."""
    transmits: int = 0
    heard: int = 0

    def priority(self) -> tuple[int, int]:
        """Lowest goes first: the least sent, and among these the latest."""
        return self.transmits, -self.number


class Broadcasts:
    """Signed statements on their way. A statement replaces an older one of the same kind about the same subject.

    Args:
        max_heard: a statement received this many times from others is known well enough, and is dropped.
    """

    def __init__(self, max_heard: int) -> None:
        self._max_heard = max_heard
        self.queue: dict[tuple[str, str], _Broadcast] = {}
        """(subject, reporter of a suspicion or empty) -> broadcast. Read-only for others."""
        self._count = 0

    def __len__(self) -> int:
        return len(self.queue)

    def add(self, subject: str, wire: bytes, reporter: str = "", max_heard: int | None = None) -> None:
        """Queue a statement.

        Suspicions of one subject by several reporters are kept side by side; any other statement about the subject
        replaces them all.
        """
        if not reporter:
            self.drop(subject)
        self._count += 1
        self.queue[subject, reporter] = _Broadcast(
            wire, self._count, self._max_heard if max_heard is None else max_heard
        )
        if len(self.queue) > MAX_BROADCASTS:
            del self.queue[max(self.queue, key=lambda key: self.queue[key].transmits)]

    def drop(self, subject: str) -> None:
        """Drop all statements about a subject."""
        for key in [key for key in self.queue if key[0] == subject]:
            del self.queue[key]

    def heard(self, subject: str, reporter: str = "") -> None:
        """Count a copy of a queued statement from a peer, and drop it at `max_heard` (Demers et al., 1987)."""
        broadcast = self.queue.get((subject, reporter))
        if broadcast is not None:
            broadcast.heard += 1
            if broadcast.heard >= broadcast.max_heard:
                del self.queue[subject, reporter]

    def clear(self) -> None:
        """Drop all statements."""
        self.queue.clear()

    def take(self, max_bytes: int, max_transmits: int, max_count: int = 32) -> tuple[bytes, ...]:
        """Return statements for one message. Those sent `max_transmits` times are dropped."""
        queue = self.queue
        if not queue:
            return ()
        keys = list(queue)
        if len(keys) > 1:
            keys = heapq.nsmallest(max_count, keys, key=lambda key: queue[key].priority())
        chosen: list[bytes] = []
        for key in keys:
            broadcast = queue[key]
            if len(broadcast.wire) > max_bytes:
                continue
            max_bytes -= len(broadcast.wire)
            chosen.append(broadcast.wire)
            broadcast.transmits += 1
            if broadcast.transmits >= max_transmits:
                del queue[key]
        return tuple(chosen)
