"""Emulates one participant's home connection with the arithmetic of `shaping` and timers of the event loop.

All connections of the participant share one uplink and one downlink. TLS handshakes and hellos are not shaped.

The transport has a `Shaper` if its rates are limited or a delay is emulated. Connections then no longer write by
themselves: the shaper pulls *pieces* of bytes at the uplink's rate, holds each for the delay, and then has it written.
It limits the downlink by pausing reads.
"""

from __future__ import annotations

import asyncio
import heapq
from typing import Protocol

from actors.transport.emulation.shaping import DownlinkMeter, PieceInFlight, PieceSource, Shape, UplinkSchedule
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.schema import Lane

_SLACK_S = 0.0005
"""Work that is due this soon is done at once, because a timer would be later."""
_PROMPT_S = 0.02
"""Bytes read this soon after a pause had been waiting, so the delay of the timer is not charged."""


class ShapedConnection(PieceSource, Protocol):
    """What the shaper needs from a connection."""

    def deliver(self, piece: memoryview) -> None:
        """Write a piece whose delay has passed to the socket."""

    def pace(self, paused: bool) -> None:
        """Pause or resume reading."""


class Shaper:
    """Paces the connections of one participant."""

    def __init__(self, shape: Shape) -> None:
        self._loop = asyncio.get_running_loop()
        self._up: UplinkSchedule[ShapedConnection] = UplinkSchedule(shape)
        self._down = DownlinkMeter(shape.down_mbps)
        self._in_flight: list[tuple[float, int, PieceInFlight[ShapedConnection]]] = []
        self._order = 0
        self._paused: dict[Lane, set[ShapedConnection]] = {Lane.CONTROL: set(), Lane.BULK: set()}
        self._resumed_at = 0.0
        self._timers: dict[str, asyncio.TimerHandle] = {}
        slowest = min((rate for rate in (shape.up_mbps, shape.down_mbps) if rate > 0), default=1000.0)
        self.socket_buffer = int(min(256 << 10, max(16 << 10, slowest * 1e6 / 8 * 0.02)))
        """Bytes for SO_SNDBUF and SO_RCVBUF: 20 ms of the slower direction, so that backpressure reaches the sender."""

    @property
    def read_chunk(self) -> int:
        """Bytes to read at once."""
        return self._down.chunk

    def ready(self, connection: ShapedConnection) -> None:
        """Schedule a connection that has bytes to send, or whose socket takes bytes again."""
        self._up.offer(connection)
        self._wake("up", self._up.due_at or 0.0)

    def charge(self, nbytes: int) -> None:
        """Count bytes that have used the uplink outside these connections."""
        self._up.charge(self._loop.time(), nbytes)

    def received(self, connection: ShapedConnection, nbytes: int) -> None:
        """Count bytes that were read, and pause the connection until the emulated downlink has passed them."""
        if not self._down.limited:
            return
        lane = connection.shaped_lane
        now = self._loop.time()
        free_at = self._down.read(now, nbytes, lane, busy=now < self._resumed_at + _PROMPT_S)
        if free_at > now + _SLACK_S:
            connection.pace(True)
            self._paused[lane].add(connection)
            self._wake(lane.name, free_at)

    def forget(self, connection: ShapedConnection) -> None:
        """Forget a closed connection. Its pieces are dropped when their delay has passed."""
        self._up.forget(connection)
        for paused in self._paused.values():
            paused.discard(connection)

    async def drained(self, deadline: Deadline) -> None:
        """Wait until all pieces are delivered, or the deadline passes."""
        while self._in_flight and not deadline.expired:  # noqa: ASYNC110  (bounded, and only at the end)
            await asyncio.sleep(0.005)

    def close(self) -> None:
        """Cancel all timers."""
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        self._in_flight.clear()

    def _wake(self, what: str, at: float) -> None:
        """Set a timer, unless it is early enough already.

        what: "up" to take pieces for the uplink, "line" to deliver delayed ones, or a lane's name to resume reading.
        """
        timer = self._timers.get(what)
        if timer is not None:
            if timer.when() <= at:
                return
            timer.cancel()
        run = {"up": self._run_up, "line": self._run_line_timer}.get(what)
        if run is not None:
            self._timers[what] = self._loop.call_at(at, run)
        else:
            self._timers[what] = self._loop.call_at(at, self._resume, Lane[what])

    def _run_up(self) -> None:
        self._timers.pop("up", None)
        for departure in self._up.grant(self._loop.time()):
            self._order += 1
            heapq.heappush(self._in_flight, (departure.at, self._order, departure))
        if (due := self._up.due_at) is not None:
            self._wake("up", due)
        self._run_line()

    def _run_line_timer(self) -> None:
        self._timers.pop("line", None)
        self._run_line()

    def _run_line(self) -> None:
        """Deliver pieces whose delay has passed. Also runs after each grant, so that a short delay needs no timer."""
        until = self._loop.time() + _SLACK_S
        while self._in_flight and self._in_flight[0][0] <= until:
            departure = heapq.heappop(self._in_flight)[2]
            departure.source.deliver(departure.piece)
        if self._in_flight:
            self._wake("line", self._in_flight[0][0])

    def _resume(self, lane: Lane) -> None:
        self._timers.pop(lane.name, None)
        now = self._loop.time()
        if lane is Lane.BULK and self._down.bulk_free_at > now + _SLACK_S:
            self._wake(lane.name, self._down.bulk_free_at)
            return
        paused = self._paused[lane]
        self._paused[lane] = set()
        self._resumed_at = now
        for connection in paused:
            connection.pace(False)
