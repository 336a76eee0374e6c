"""One lane of a link: its outbox, its current connection, and the counts that survive a break."""

from __future__ import annotations

import asyncio
from functools import partial

from actors.transport.connections.connection import Connection
from actors.transport.connections.sockets import send_state
from actors.transport.emulation.shaper import Shaper
from actors.transport.links.busy_time import TransferTime
from actors.transport.links.outbox import Outbox
from actors.transport.links.uplink_scheduler import UplinkScheduler
from actors.transport.links.upload_watch import UploadWatch
from actors.transport.wire.errors import WireError
from actors.transport.wire.schema import Lane

OUTBOX_LIMITS = {Lane.CONTROL: 8 << 20, Lane.BULK: 64 << 20}
"""Bytes that the outbox of each lane holds."""
BACKGROUND_LIMIT = 4 << 20
"""Additional bytes for background messages: three chunks of a mebibyte, which is 200 Mbit/s at 0.1 s."""
PIECE_BYTES = 256 << 10
"""Bytes handed to TLS at once: large enough for full speed, small enough not to block the event loop."""
_PIECES_PER_TURN = 4


class LinkLane:
    """The control or the bulk lane of the link to one peer."""

    def __init__(
        self, lane: Lane, peer_id: str, shaper: Shaper | None, uplink: UplinkScheduler, transfers: TransferTime
    ) -> None:
        self.lane = lane
        self.outbox = Outbox(OUTBOX_LIMITS[lane], BACKGROUND_LIMIT, lambda: uplink.may_begin(self))
        self.connection: Connection | None = None
        self.pending: Connection | None = None
        """One that was dialled here and whose hello is not answered yet."""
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
        self._waiting_since: float | None = None
        """The time since which an ordinary message has waited for the socket; None if none does."""
        self._last_piece = 0
        """Bytes that were written then."""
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
        return self.live and self.outbox.has_ordinary

    def start(self, received: int) -> None:
        """Send over the connection, after the `received` messages that the peer has. Raises WireError."""
        connection = self.connection
        assert connection is not None
        self.outbox.resume(received)
        self._stop_counting()
        if self.lane is Lane.BULK and self._shaper is None and send_state(connection.socket) is not None:
            count = partial(self._transfers.add_upload, self._peer_id)
            self._watch = UploadWatch(
                self._loop, lambda: send_state(connection.socket), lambda: self.has_ordinary, count
            )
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
        """The peer has received `received` messages in total. Raises WireError for an impossible number."""
        if received < 0:
            raise WireError("bad-ack", "a negative number of messages")
        self.outbox.ack(received)
        self.pump()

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
