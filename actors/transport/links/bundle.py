"""Holds the parallel streams of one bulk connection, in both directions.

The *bulk* connection of a link carries its tensors. On a fast link, further connections (*streams*, see `streams/`)
take over the large ones: `stripe` spreads a frame's payload over them in *pieces*, and only its header stays on the
bulk connection. `LinkLane` owns the bundle, and `StreamOpener` adds the streams.
"""

from __future__ import annotations

import asyncio
import socket
import weakref
from collections.abc import Awaitable, Callable

from actors.transport.connections.connection import Connection
from actors.transport.connections.sockets import SendState, send_state
from actors.transport.streams.receiving import PieceReceiver
from actors.transport.streams.sending import PieceSender
from actors.transport.streams.stream import Stream
from actors.transport.streams.stream_count import StreamCount
from actors.transport.wire.errors import WireError
from actors.transport.wire.frame import Frame, striped_head


class Bundle:
    """The streams of one connection. They close with the connection, and a failed stream aborts the connection.

    Args:
        connection: a connection of a bulk lane.
        token: names the connection in the hellos of its streams.
        count: decides how many sending streams the link needs.
        request: called with the bundle and the number of sending streams that it should have, if it has fewer.
        drained: called when the streams have taken the last piece of the ordinary messages.
    """

    def __init__(
        self,
        connection: Connection,
        token: str,
        count: StreamCount,
        request: Callable[[Bundle, int], None],
        drained: Callable[[], None],
    ) -> None:
        self._connection = weakref.ref(connection)  # a reference cycle would keep its buffers for minutes
        self.token = token
        self.count = count
        self.sender = PieceSender(drained, self._on_sender_ended)
        self.receiver = PieceReceiver(self._on_arrived, self._on_failed)
        self.address: str | None = None
        """Where this participant opens the streams; None if the peer does, because it has dialled the connection."""
        self.connect: Callable[[], Awaitable[socket.socket]] | None = None
        """Returns the connection for a stream, if dialling the address does not lead to the peer."""
        self.dials: dict[asyncio.Task[None], bool] = {}
        """The streams that are being opened, and whether this participant will send over them."""
        self.is_closed = False
        self._request = request
        self._sent_by_closed = SendState(0, 0, 0)
        self._loop = asyncio.get_running_loop()
        connection.use_streams(self.receiver, self._close)

    @property
    def connection(self) -> Connection:
        """The bulk connection, as long as the bundle is not closed."""
        connection = self._connection()
        assert connection is not None
        return connection

    def streams(self, *, sends: bool) -> int:
        """Return the number of streams in one direction, with those that are being opened."""
        return len(self.sender if sends else self.receiver) + list(self.dials.values()).count(sends)

    def adjust(self) -> None:
        """Ask for the sending streams that are missing, or give back those that are not needed."""
        wanted = self.count.wanted(self._loop.time())
        if wanted < len(self.sender):
            self.sender.keep(wanted)
        elif wanted > len(self.sender) and self.count.may_open(self._loop.time()):
            self._request(self, wanted)

    def stripe(self, frame: Frame) -> memoryview:
        """Give the payload of a large frame to the streams; return what the connection has to carry instead."""
        self.sender.put(frame.buffers[1:], is_background=frame.kind.background)
        return striped_head(frame)

    def send_state(self) -> SendState:
        """Return the totals of all sending streams that it ever had."""
        total = self._sent_by_closed
        for stream in self.sender.open_streams:
            total = total.plus(send_state(stream.sock))
        return total

    def _on_sender_ended(self, stream: Stream, failure: Exception | None) -> None:
        self._sent_by_closed = self._sent_by_closed.plus(send_state(stream.sock))._replace(unsent_bytes=0)
        if failure is not None:
            self._on_failed(failure)

    def _on_arrived(self, nbytes: int) -> None:
        self.connection.on_pieces(nbytes)

    def _on_failed(self, error: Exception) -> None:
        if self.is_closed:
            return
        self.count.on_failed(self._loop.time())
        if isinstance(error, WireError):
            self.connection.on_bad_stream(error)
        else:
            self.connection.abort(f"a stream broke: {type(error).__name__}: {error}")

    def _close(self) -> None:
        self.is_closed = True
        for dial in self.dials:
            dial.cancel()
        self.sender.close()
        self.receiver.close()
