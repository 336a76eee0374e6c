"""One lane of a link: its outbox, its current connection, and the counts that survive a break.

A `PeerLink` has two *lanes*, control and *bulk* (tensors), so that small messages never wait behind large ones. `pump`
moves bytes from the lane's outbox to its connection, whenever a message is queued or the socket has room. *Background*
messages, such as state transfers, give way to all others, the *ordinary* ones. A bulk lane may also send large tensors
over a *bundle* of parallel connections, its *streams*. A *shaper*, if there is one, limits the rate and pulls the bytes
itself.

A bulk lane also measures two things. The time in which ordinary messages wait to leave goes to `TransferTime`, for the
estimate of the uplink: from the kernel's counters (`UploadWatch`), or else from the pauses between writes
(`_count_wait`). The rate of acknowledged bytes goes to `StreamCount`, which decides how many streams to open.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial

from actors.transport.connections.connection import Connection
from actors.transport.connections.sockets import (
    SendState,
    delivery_rate,
    open_window,
    send_state,
    shortest_round_trip_s,
)
from actors.transport.emulation.shaper import Shaper
from actors.transport.links.bundle import Bundle
from actors.transport.links.busy_time import TransferTime
from actors.transport.links.outbox import Outbox
from actors.transport.links.uplink_scheduler import UplinkScheduler
from actors.transport.links.upload_watch import UploadWatch
from actors.transport.streams.stream_count import StreamCount
from actors.transport.wire.errors import WireError
from actors.transport.wire.frame import MIN_STRIPED, Frame
from actors.transport.wire.schema import Lane

OUTBOX_LIMITS = {Lane.CONTROL: 8 << 20, Lane.BULK: 64 << 20}
"""Bytes that the outbox of each lane holds."""
BACKGROUND_LIMIT = 4 << 20
"""Additional bytes for background messages: three chunks of a mebibyte, which is 200 Mbit/s at 0.1 s."""
STREAM_LIMIT = 4 << 20
"""What each parallel stream adds to the outbox: more than its window. Background messages get half as much, since an
ordinary message waits behind those that have begun."""
PIECE_BYTES = 256 << 10
"""Bytes handed to TLS at once: large enough for full speed, small enough not to block the event loop."""
FIRST_WINDOW_BYTES = 2 << 20
"""The receive buffer with which a bulk connection begins: enough for the sender to notice a far and fast line."""
_PIECES_PER_TURN = 4
_SAME_CLOCK_S = 0.1
"""The event loop's clock is taken for a simulated one if it differs from the system's by more than this."""


class LinkLane:
    """The control or the bulk lane of the link to one peer."""

    def __init__(
        self,
        lane: Lane,
        peer_id: str,
        shaper: Shaper | None,
        uplink: UplinkScheduler,
        transfers: TransferTime,
        stream_count: StreamCount | None = None,
    ) -> None:
        self.lane = lane
        self.outbox = Outbox(OUTBOX_LIMITS[lane], BACKGROUND_LIMIT, lambda: uplink.may_begin(self), self._begin)
        self._stream_count = stream_count or StreamCount(0, 0, 1)
        self._bundle: Bundle | None = None
        self.connection: Connection | None = None
        self.pending: Connection | None = None
        """A connection that was dialled here and whose hello is not answered yet."""
        self.changing = asyncio.Lock()
        """A lock that is held while a connection is made, and while another one replaces it."""
        self.received = 0
        """Messages received in the current session."""
        self.sent_bytes = 0
        self.received_bytes = 0
        self.arriving_s = 0.0
        """Time in which a tensor had arrived in part."""
        self._loop = asyncio.get_running_loop()
        self.heard_at = 0.0
        """When bytes arrived last."""
        self.shortest_ping_s = 0.0
        """The round trip to the peer itself on an empty line; 0 if it is not known yet."""
        self._waiting_since: float | None = None
        """The time since which an ordinary message has waited for the socket; None if none does."""
        self._last_piece = 0
        """The bytes that were written at `_waiting_since`."""
        self._watch: UploadWatch | None = None
        """Measures uploads. None with a shaper or without tcp_info; the wait for the socket counts then."""
        self._peer_id = peer_id
        self._transfers = transfers
        self._shaper = shaper
        self._uplink = uplink
        self._pump_scheduled = False
        if lane is Lane.BULK:
            uplink.add(self)

    @property
    def live(self) -> bool:
        """Whether messages pass."""
        return self.connection is not None and self.connection.live

    @property
    def has_ordinary(self) -> bool:
        """Whether it has ordinary messages for the uplink; without a connection it uses none."""
        bundle = self.bundle
        return self.live and (self.outbox.has_ordinary or (bundle is not None and bundle.sender.has_ordinary))

    @property
    def bundle(self) -> Bundle | None:
        """The parallel streams of its connection; None if that cannot have any."""
        bundle = self._bundle
        if bundle is None or bundle.is_closed or bundle.connection is not self.connection:
            return None
        return bundle

    @property
    def streams(self) -> int:
        """The number of streams over which it sends."""
        bundle = self.bundle
        return 0 if bundle is None else len(bundle.sender)

    @property
    def idle(self) -> bool:
        """Whether closing the connection in order would lose nothing. Streams end at once, so they must be done."""
        return not self.live or (self.outbox.idle and not (self.streams and self.outbox.queued_bytes))

    def add_bundle(self, connection: Connection, token: str, request: Callable[[Bundle, int], None]) -> Bundle:
        """Let a connection of this lane have streams; see `Bundle`."""
        self._bundle = Bundle(connection, token, self._stream_count, request, self._uplink.on_drained)
        return self._bundle

    def adjust_streams(self) -> None:
        """Take more streams or give some back, and keep as many bytes under way as they can carry."""
        if self.live and (bundle := self.bundle) is not None:
            bundle.adjust()
        extra = self.streams * STREAM_LIMIT
        self.outbox.set_limits(OUTBOX_LIMITS[self.lane] + extra, BACKGROUND_LIMIT + extra // 2)

    def start(self, received: int) -> None:
        """Start sending over the connection, after the `received` messages that the peer has. Raises WireError."""
        connection = self.connection
        assert connection is not None
        self.outbox.resume(received)
        self._stop_counting()
        if self.lane is Lane.BULK:
            open_window(connection.socket, FIRST_WINDOW_BYTES)
        if self.lane is Lane.BULK and self._shaper is None and send_state(connection.socket) is not None:
            count = partial(self._transfers.add_upload, self._peer_id)
            read = partial(self._send_state, connection)
            self._watch = UploadWatch(self._loop, read, lambda: self.has_ordinary, count)
        connection.pull = self._pull
        connection.go_live()
        self.pump()

    def restart(self) -> None:
        """Drop all messages and count from zero."""
        self.outbox.drop()
        self.received = 0
        self._uplink.reset(self)

    def disconnect(self) -> Connection | None:
        """Detach the connection, which the caller closes."""
        connection = self.connection
        self.connection = None
        self._stream_count.on_broken()
        self._stop_counting()
        self._uplink.on_drained()
        return connection

    def stop(self) -> None:
        """Drop all messages and leave the uplink scheduler."""
        self.outbox.drop()
        self._stop_counting()
        if self.lane is Lane.BULK:
            self._uplink.remove(self)

    def pump(self) -> None:
        """Write while the socket takes bytes. Yields to the event loop after a mebibyte."""
        self._pump_scheduled = False
        connection = self.connection
        if connection is None or not connection.live:
            return
        if self._shaper is not None:
            if not self.outbox.idle:
                self._shaper.ready(connection)
            return
        for _ in range(_PIECES_PER_TURN):
            if connection.blocked:
                self._check_window(connection)
                return
            is_ordinary = self.outbox.has_ordinary
            piece = self._pull(PIECE_BYTES)
            if piece is None:
                return
            connection.write(piece)
            if self._watch is not None and is_ordinary:
                self._watch.start()
            elif self._watch is not None:
                self._watch.stop()
        if not self._pump_scheduled:
            self._pump_scheduled = True
            asyncio.get_running_loop().call_soon(self.pump)

    def on_bytes(self, nbytes: int, now: float, *, in_payload: bool) -> None:
        """Count received bytes. `in_payload`: they continue a tensor."""
        self.received_bytes += nbytes
        if in_payload:
            self.arriving_s += now - self.heard_at
            self._transfers.add_download(self._peer_id, nbytes, self.heard_at, now)
        self.heard_at = now

    def on_ack(self, received: int) -> None:
        """Release the first `received` messages, which the peer has, and send on. Raises WireError if impossible."""
        if received < 0:
            raise WireError("bad-ack", "a negative number of messages")
        before = self.outbox.acked_bytes
        self.outbox.ack(received)
        if self.outbox.acked_bytes > before and (bundle := self.bundle) is not None:
            self._on_acked(bundle, self.outbox.acked_bytes - before)
        self.pump()

    def _check_window(self, connection: Connection) -> None:
        """Ask for streams if the socket is blocked because its TCP window limits the rate."""
        now = self._loop.time()
        if self.bundle is None or self._stream_count.wanted(now):
            return
        round_trip_s = shortest_round_trip_s(connection.socket)
        self._stream_count.on_delivery_rate(delivery_rate(connection.socket), round_trip_s, now)
        if self._stream_count.wanted(now):
            self.adjust_streams()

    def _on_acked(self, bundle: Bundle, nbytes: int) -> None:
        """Use newly acknowledged bytes to measure the rate, and ask for more streams if it calls for them."""
        # A peer that acknowledges unsent tensors would empty the outbox, and let the streams' queue grow without bound.
        if bundle.sender.queued_bytes > self.outbox.queued_bytes:
            raise WireError("bad-ack", "a message was acknowledged before its tensors were sent")
        if self.streams:
            bundle.connection.on_streamed(nbytes)
        now = self._loop.time()
        if abs(now - time.monotonic()) > _SAME_CLOCK_S:  # a simulated clock gives no rate, and waits for no thread
            return
        before = self._stream_count.wanted(now)
        # The kernel's round trip ends at a proxy or a relay, while a window beyond that may bound the rate.
        round_trip_s = max(shortest_round_trip_s(bundle.connection.socket), self.shortest_ping_s)
        self._stream_count.on_acked(nbytes, now, round_trip_s, is_busy=self.outbox.queued_bytes >= MIN_STRIPED)
        if self._stream_count.wanted(now) > before:
            self.adjust_streams()

    def _begin(self, frame: Frame) -> Sequence[memoryview]:
        """Start a frame, giving a large payload to the streams if there are any. Return what the connection carries."""
        if not frame.is_large or (bundle := self.bundle) is None:
            return frame.buffers
        self._stream_count.on_sent(self._loop.time())
        if not self.streams:
            return frame.buffers
        head = bundle.stripe(frame)
        self.sent_bytes += frame.nbytes - len(head)
        return (head,)

    def _send_state(self, connection: Connection) -> SendState | None:
        state = send_state(connection.socket)
        if state is None or (bundle := self.bundle) is None:
            return state
        return state.plus(bundle.send_state())

    def _pull(self, limit: int) -> memoryview | None:
        piece = self.outbox.next_piece(limit)
        if piece is not None:
            self.sent_bytes += len(piece)
            if not self.outbox.has_ordinary:
                self._uplink.on_drained()
            if self.lane is Lane.BULK and self._watch is None:
                self._count_wait(len(piece))
        return piece

    def _count_wait(self, nbytes: int) -> None:
        """Count the time since the last piece if ordinary messages waited since then."""
        now = self._loop.time()
        if self._waiting_since is not None:
            self._transfers.add_upload(self._peer_id, self._last_piece, self._waiting_since, now)
        self._waiting_since = now if self.outbox.has_ordinary else None
        self._last_piece = nbytes

    def _stop_counting(self) -> None:
        self._waiting_since = None
        if self._watch is not None:
            self._watch.stop()
            self._watch = None
