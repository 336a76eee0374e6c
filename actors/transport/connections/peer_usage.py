"""What each peer costs this process: memory for its messages, and work to handle them.

A peer that floods must not starve the others. Its connections charge each message to the peer's *account*, a
`PeerUsage`, and stop reading while that is over a limit.

Memory. A received message counts from its arrival until nothing refers to it any more. So one account covers all places
in which it may wait: the connection, the queues of the protocol, the jobs of the shards.

Work. Each message costs some, also a valid one that is worth nothing. It is counted and not timed, so that honest peers
are not blamed for a slow machine.

Both belong to the peer's key, so another connection does not begin them anew. Certificates limit the number of keys.
"""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections import deque
from collections.abc import Callable
from itertools import count

from actors.transport.wire.schema import Lane

MAX_KEPT = {Lane.CONTROL: 16 << 20, Lane.BULK: 256 << 20}
"""Bytes kept of one peer's messages, by lane, before no more are taken."""
DECODED_SIZE = 16
"""Bytes of a decoded message for each byte of its header, at most: an integer of 3 bytes becomes an object of 36."""
_ROOM = 0.75
"""Reading continues when the messages take less than this share of the limit."""

# Messages of one peer that are handled per second over long times, and additional ones at once; about 50 us each. With
# more, a peer that floods takes time from others; with less, a busy leader is heard late.
WORK_PER_S = 1000.0
WORK_AT_ONCE = 5000.0
BYTES_PER_WORK = 128 << 10
"""This many bytes over streams make up for one message, so that the rate of messages does not bound a fast link. The
event loop would need longer for these bytes than it does for the message."""

SLOWED_S = 5.0
"""The user hears of a peer that was not read for this long in total."""
MAX_PAUSE_S = 2.0
"""Longest time for which a connection is not read. Far below the time after which a silent peer counts as lost."""


class KeptBytes:
    """Counts the received messages of one lane that still exist.

    Args:
        limit: bytes above which `full` is true.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._loop = asyncio.get_running_loop()
        self._used = 0
        self._freed: deque[int] = deque()
        """Bytes of objects that are gone. Python may free an object in any thread, so they are subtracted later."""
        self._existing: dict[int, weakref.ref[object]] = {}
        self._numbers = count()
        self._waiting: set[Callable[[], None]] = set()

    @property
    def used(self) -> int:
        """Bytes of the messages that exist."""
        while self._freed:
            self._used -= self._freed.popleft()
        return self._used

    @property
    def full(self) -> bool:
        """Whether no more should be taken."""
        return self.used >= self.limit

    def add(self, thing: object, nbytes: int) -> None:
        """Count an object until it is freed."""
        number = next(self._numbers)

        def free(_: object) -> None:
            del self._existing[number]
            self._freed.append(nbytes)
            if self._waiting:
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    self._loop.call_soon_threadsafe(self._wake)

        self._used += nbytes
        self._existing[number] = weakref.ref(thing, free)

    def call_when_free(self, call: Callable[[], None]) -> None:
        """Call once when there is room again."""
        self._waiting.add(call)

    def forget(self, call: Callable[[], None]) -> None:
        """Cancel a `call_when_free`."""
        self._waiting.discard(call)

    def _wake(self) -> None:
        if self.used < _ROOM * self.limit:
            waiting = self._waiting
            self._waiting = set()
            for call in waiting:
                call()


class WorkRate:
    """A leaky bucket of the work done for a peer. It drains at `WORK_PER_S`, and holds `WORK_AT_ONCE`."""

    def __init__(self) -> None:
        self._excess = self._at = 0.0

    def spend(self, work: float, now: float) -> float:
        """Count work; return for how many seconds the peer should not be read."""
        self._excess = max(0.0, self._excess - WORK_PER_S * (now - self._at)) + work
        self._at = now
        return min(MAX_PAUSE_S, max(0.0, self._excess - WORK_AT_ONCE) / WORK_PER_S)

    def forgive(self, work: float) -> None:
        """Take back work that was counted. Nothing is saved up for later."""
        self._excess = max(0.0, self._excess - work)


class PeerUsage:
    """The account of one peer.

    Args:
        max_kept: bytes kept of its messages in each lane.
        slowed: called when it has been read slowly for `SLOWED_S`, once.
    """

    def __init__(self, max_kept: int, slowed: Callable[[], None]) -> None:
        self.kept = {lane: KeptBytes(min(limit, max_kept)) for lane, limit in MAX_KEPT.items()}
        self._work = WorkRate()
        self._slowed = slowed
        self._paused_s = 0.0

    def spend(self, work: float, now: float) -> float:
        """Count work; return for how many seconds the peer should not be read."""
        pause = self._work.spend(work, now)
        told = self._paused_s > SLOWED_S
        self._paused_s += pause
        if self._paused_s > SLOWED_S and not told:
            self._slowed()
        return pause

    def on_streamed(self, nbytes: int) -> None:
        """Forgive some work for accepted tensors that have passed the parallel streams, to or from this peer."""
        self._work.forgive(nbytes / BYTES_PER_WORK)


class PeerUsages:
    """The accounts of all peers that ever connected.

    Args:
        max_kept: bytes kept of one peer's messages in each lane.
        slowed: called with a peer that is read more slowly, once.
    """

    def __init__(self, max_kept: int, slowed: Callable[[str], None]) -> None:
        self._max_kept = max_kept
        self._slowed = slowed
        self._peers: dict[str, PeerUsage] = {}

    def of(self, peer_id: str) -> PeerUsage:
        """Return the account of a peer."""
        usage = self._peers.get(peer_id)
        if usage is None:
            usage = self._peers[peer_id] = PeerUsage(self._max_kept, lambda: self._slowed(peer_id))
        return usage
