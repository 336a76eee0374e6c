"""The internet connection of one participant in a simulated step: its links share one uplink and one downlink."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass

from actors.transport.emulation.shaping import OVERHEAD


@dataclass(frozen=True)
class HomeConnection:
    """Rates are in bytes of tensors per second; `of_mbps` converts what providers sell."""

    up: float = math.inf
    """Uplink, bytes/s."""
    down: float = math.inf
    """Downlink, bytes/s."""
    delay_s: float = 0.0
    """One-way delay of everything that the participant sends."""
    message_s: float = 0.0
    """Time for which each received message occupies the downlink, in addition to that for its bytes."""

    @staticmethod
    def of_mbps(up_mbps: float, down_mbps: float, delay_ms: float) -> HomeConnection:
        """Return a connection with these rates in 10**6 bit/s on the wire (0: unlimited)."""
        up, down = (mbps * 1e6 / 8 / OVERHEAD if mbps > 0 else math.inf for mbps in (up_mbps, down_mbps))
        return HomeConnection(up, down, delay_ms / 1e3)


@dataclass(slots=True)
class TransferredMessage[Content]:
    """A message on its way."""

    to: int
    """Number of the receiver."""
    nbytes: float
    content: Content
    left: float = 0.0
    """Bytes that have not left the sender."""
    began: float = 0.0
    """When its first byte left."""


class SharedUplink[Content]:
    """Links to different receivers share the rate equally, as connections do. The messages of a link wait in line."""

    def __init__(self, rate: float) -> None:
        self._rate = rate
        self._links: dict[Hashable, deque[TransferredMessage[Content]]] = {}
        self._now = 0.0
        self.version = 0
        """Changes when `next_end` may have changed."""

    def put(self, now: float, message: TransferredMessage[Content]) -> None:
        """Queue a message."""
        self._advance(now)
        message.left = message.nbytes
        message.began = now
        self._links.setdefault(message.to, deque()).append(message)

    def next_end(self) -> float:
        """Return when the next message has left, if no other comes; infinity without messages."""
        if not self._links:
            return math.inf
        return self._now + min(queue[0].left for queue in self._links.values()) * len(self._links) / self._rate

    def take(self, now: float) -> TransferredMessage[Content]:
        """Remove and return the message that has left now."""
        self._advance(now)
        link = min(self._links, key=lambda to: self._links[to][0].left)
        queue = self._links[link]
        message = queue.popleft()
        if queue:
            queue[0].began = now
        else:
            del self._links[link]
        return message

    def _advance(self, now: float) -> None:
        if self._links:
            sent = (now - self._now) * self._rate / len(self._links)
            for queue in self._links.values():
                queue[0].left -= sent
        self._now = now
        self.version += 1


class SharedDownlink:
    """Receives messages one after the other. One that is still being sent is received at the same time."""

    def __init__(self, connection: HomeConnection) -> None:
        self._connection = connection
        self._free_at = 0.0

    def arrival(self, nbytes: float, first: float, last: float) -> float:
        """Return when a message has arrived whose first and last byte reach the downlink at these times."""
        seconds = nbytes / self._connection.down + self._connection.message_s
        self._free_at = max(last, max(self._free_at, first) + seconds)
        return self._free_at
