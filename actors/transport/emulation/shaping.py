"""The arithmetic of an emulated home connection, without timers and sockets.

A transfer has three parts: bytes leave the sender at the rate of its uplink, take its one-way delay, and are read by
the receiver at the rate of its downlink. Control goes before bulk, and the connections of a lane take turns.

`Shaper` drives these classes with timers. A *lane* is the kind of a connection: control messages, or bulk (tensors). A
*source* is a connection with bytes to send, and a *piece* is the bytes that it may send in one turn.
"""

from __future__ import annotations

import random
from collections import deque
from dataclasses import dataclass
from typing import Protocol

from actors.transport.wire.schema import Lane

OVERHEAD = 1.04
"""Bytes on a real network per payload byte: 52 of TCP/IP in 1500, 22 of TLS in 16 KiB, and some acknowledgements."""
CHUNK_S = 0.002
"""Seconds of traffic that leave at once. Higher needs fewer timers; lower interleaves connections more finely."""
MAX_CHUNK = 16 << 10
MIN_CHUNK = 1400
CREDIT_S = 0.05
"""The timer of a busy link may be this many seconds late without a loss of capacity."""


@dataclass(frozen=True)
class Shape:
    """One home connection."""

    up_mbps: float = 0.0
    """Uplink in 10**6 bit/s; 0 for unlimited."""
    down_mbps: float = 0.0
    """Downlink in 10**6 bit/s; 0 for unlimited."""
    delay_ms: float = 0.0
    """One-way delay of everything that this side sends."""
    jitter_ms: float = 0.0
    """Random additional delay, at most this. The order within a connection is kept."""
    seed: int = 0

    @property
    def changes_anything(self) -> bool:
        """Whether any value limits or delays a link."""
        return bool(self.up_mbps or self.down_mbps or self.delay_ms or self.jitter_ms)


class Bucket:
    """Calculates when bytes have passed a link of a given rate. Times are seconds of any one clock."""

    def __init__(self, mbps: float) -> None:
        self._seconds_per_byte = OVERHEAD * 8 / (mbps * 1e6) if mbps > 0 else 0.0
        self.free_at = 0.0
        """When all charged bytes have passed."""

    @property
    def limited(self) -> bool:
        """Whether the rate is limited."""
        return self._seconds_per_byte > 0

    @property
    def chunk(self) -> int:
        """Bytes to handle at once."""
        if not self.limited:
            return MAX_CHUNK
        return int(min(MAX_CHUNK, max(MIN_CHUNK, CHUNK_S / self._seconds_per_byte)))

    def charge(self, now: float, nbytes: int, *, busy: bool) -> float:
        """Charge bytes, and return when the last of them has passed.

        busy: the bytes were already waiting, so a late timer costs no capacity, up to `CREDIT_S`.
        """
        earliest = now - CREDIT_S if busy else now
        self.free_at = max(earliest, self.free_at) + nbytes * self._seconds_per_byte
        return self.free_at


class PieceSource(Protocol):
    """What the schedule needs from a connection."""

    @property
    def shaped_lane(self) -> Lane:
        """The connection's lane, which decides its priority."""

    @property
    def blocked(self) -> bool:
        """Whether its socket takes no bytes at the moment. It calls `offer` when it does again."""

    def next_piece(self, limit: int) -> memoryview | None:
        """Return the next bytes, or None."""


@dataclass(frozen=True)
class PieceInFlight[AnyPieceSource: PieceSource]:
    """Bytes that have left the sender."""

    at: float
    """When their delay has passed and they are written to the socket."""
    source: AnyPieceSource
    piece: memoryview


class UplinkSchedule[AnyPieceSource: PieceSource]:
    """Decides which connection's bytes leave next over one uplink."""

    def __init__(self, shape: Shape) -> None:
        self._bucket = Bucket(shape.up_mbps)
        self._delay = shape.delay_ms / 1e3
        self._jitter = shape.jitter_ms / 1e3
        self._random = random.Random(shape.seed)
        self._ready: dict[Lane, deque[AnyPieceSource]] = {Lane.CONTROL: deque(), Lane.BULK: deque()}
        self._in_ready: set[AnyPieceSource] = set()
        self._last: dict[AnyPieceSource, float] = {}
        """When each source's latest piece is due, so that jitter does not reorder its pieces."""
        self._busy = False

    def offer(self, source: AnyPieceSource) -> None:
        """Queue a source that has bytes to send."""
        if source not in self._in_ready:
            self._in_ready.add(source)
            self._ready[source.shaped_lane].append(source)

    def charge(self, now: float, nbytes: int) -> None:
        """Let the sources wait for bytes that have used the uplink in another way."""
        self._bucket.charge(now, nbytes, busy=self._busy)

    def forget(self, source: AnyPieceSource) -> None:
        """Forget a source that has closed."""
        self._last.pop(source, None)

    @property
    def due_at(self) -> float | None:
        """When `grant` has to be called next; None while no source waits."""
        return self._bucket.free_at if self._in_ready else None

    def grant(self, now: float) -> list[PieceInFlight[AnyPieceSource]]:
        """Return the bytes that leave now, which use the link for about CHUNK_S."""
        granted = []
        while self._in_ready and self._bucket.free_at <= now + CHUNK_S / 2:
            departure = self._grant_one(now)
            if departure is not None:
                granted.append(departure)
                if not self._bucket.limited and len(granted) >= 64:
                    break
        self._busy = bool(self._in_ready)
        return granted

    def _grant_one(self, now: float) -> PieceInFlight[AnyPieceSource] | None:
        queue = self._ready[Lane.CONTROL] or self._ready[Lane.BULK]
        source = queue.popleft()
        piece = None if source.blocked else source.next_piece(self._bucket.chunk)
        if piece is None:
            self._in_ready.discard(source)
            return None
        queue.append(source)
        left_at = self._bucket.charge(now, len(piece), busy=self._busy)
        self._busy = True
        at = max(left_at + self._delay + self._jitter * self._random.random(), self._last.get(source, 0.0))
        self._last[source] = at
        return PieceInFlight(at, source, piece)


class DownlinkMeter:
    """Calculates pauses in reading, so that a downlink is not faster than its rate."""

    def __init__(self, mbps: float) -> None:
        self._all = Bucket(mbps)
        self._control = Bucket(mbps)

    @property
    def limited(self) -> bool:
        """Whether the rate is limited."""
        return self._all.limited

    @property
    def chunk(self) -> int:
        """Bytes to read at once."""
        return self._all.chunk

    def read(self, now: float, nbytes: int, lane: Lane, *, busy: bool) -> float:
        """Charge bytes of a lane and return when it may be read again. Bulk waits for control, but not the reverse."""
        free_at = self._all.charge(now, nbytes, busy=busy)
        return self._control.charge(now, nbytes, busy=False) if lane is Lane.CONTROL else free_at

    @property
    def bulk_free_at(self) -> float:
        """When bulk may be read again."""
        return self._all.free_at
