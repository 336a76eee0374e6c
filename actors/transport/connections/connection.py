"""One TLS connection: it parses received frames, and writes the bytes that its lane provides.

The *owner* is `TcpTransport`. A link to a peer has two *lanes*, control and bulk (tensors), each with one such
connection. The `Intake` pauses reading when the peer costs too much memory or work. A *shaper*, if there is one, limits
the rates or emulates a slow network.

A connection starts with a hello from each side. When the owner has accepted the hello (`accept`), the connection
belongs to a lane of its peer's link. Messages wait until both lanes of the link are connected (`go_live`). Tensors are
refused or admitted before memory is allocated for them (`admit`). The payloads of a bulk connection may arrive over
parallel streams (`use_streams`); its messages are still delivered in order.

Reading stops while `_pauses` has any of these reasons:

    "memory", "work"   the intake: the peer's messages take too much memory, or are too many
    "arrivals"         too many messages wait for payloads that come over the streams
    "not live"         a message has come before the link's other lane is connected
    "it is replaced"   the dialer is exchanging hellos over this connection's successor
    "downlink"         the shaper paces the reading
    "blocked"          fault injection

A *striped* frame has only its header on this connection, and its payload on the streams. It waits in `_arrivals` until
the payload is complete, and all later messages wait behind it.
"""

from __future__ import annotations

import asyncio
import socket
import weakref
from collections.abc import Callable
from typing import Any, Protocol

from actors.transport.connections.intake import Intake
from actors.transport.connections.messages import Hello, Refusal, Tunnelled
from actors.transport.connections.peer_usage import PeerUsage
from actors.transport.emulation.shaper import Shaper
from actors.transport.security.tls import GOSSIP, peer_id_of
from actors.transport.streams.receiving import Arrival, Arrivals, PieceReceiver
from actors.transport.wire.errors import IdentityError, WireError
from actors.transport.wire.frame import build, new_payload, split_payload
from actors.transport.wire.parser import BUFFER_BYTES, FrameParser, StripedFrame
from actors.transport.wire.schema import MAX_HEADER, Lane, MessageRegistry
from actors.transport.wire.values import Array, Path, Peer, TensorSpec

HELLO_BYTES = 8 << 10
"""Maximum header size before the hello is accepted."""
WRITE_BUFFER_BYTES = 512 << 10
"""Writing pauses when this many bytes wait in the asyncio transport."""
SHUTDOWN_S = 1.0
"""Time limit for an orderly TLS shutdown."""
_BACKPRESSURE = frozenset({"memory", "work", "arrivals"})
"""The reasons for a pause during which messages that were read before are still delivered."""


class ConnectionOwner(Protocol):
    """Accepts or refuses connections and their frames."""

    def usage_of(self, peer_id: str) -> PeerUsage:
        """Return the account of a peer."""

    def on_connected(self, connection: Connection) -> None:
        """The TLS handshake succeeded. `on_closed` follows later."""

    def upgrade(self, transport: asyncio.Transport) -> None:
        """The peer opened the connection for gossip: give it another protocol, or close it."""

    def on_hello(self, connection: Connection, hello: Hello) -> None:
        """The peer's hello arrived: call `accept`, or refuse it."""

    def on_refusal(self, connection: Connection, refusal: Refusal) -> None:
        """The peer refuses the connection."""

    def admit(self, connection: Connection, message: object, specs: tuple[TensorSpec, ...]) -> str | None:
        """Return why these tensors are refused, or None to accept them."""

    def on_frame(self, connection: Connection, message: object, tensors: tuple[Array, ...]) -> None:
        """A frame arrived over a live connection."""

    def on_skipped(self, connection: Connection, message: object, reason: str) -> None:
        """A frame arrived whose tensors were refused."""

    def on_malformed(self, connection: Connection, error: WireError) -> None:
        """Bytes arrived that are not a frame. The caller closes the connection."""

    def on_bytes(self, connection: Connection, nbytes: int) -> None:
        """Bytes arrived."""

    def on_writable(self, connection: Connection) -> None:
        """The socket takes bytes again."""

    def on_closed(self, connection: Connection, reason: str) -> None:
        """The connection closed."""


class Connection(asyncio.BufferedProtocol):
    """One of a link's two connections, or one whose hello is not accepted yet."""

    def __init__(
        self,
        owner: ConnectionOwner,
        registry: MessageRegistry,
        handshake_s: float,
        shaper: Shaper | None,
        path: Path = Path.DIRECT,
        new_activation: Callable[[int], Array] = new_payload,
    ) -> None:
        self._new_activation = new_activation
        self.path = path
        self.is_from_listener = False
        """The peer has dialled this participant's own port, and no relay or tunnel is in between."""
        self.is_dialled = False
        """Whether this participant has dialled the connection, and so has spoken first."""
        self.is_tunnelled = False
        """It was dialled at the port of a `tessera relay`. Its path is `RELAYED`."""
        self.called_through: Peer | None = None
        """The relay through which this participant has called the peer, even if it then punched a direct path."""
        self.peer_id = ""
        """The peer's identity, verified by TLS."""
        self.hello: Hello | None = None
        """The peer's hello, once it is accepted."""
        self.live = False
        """Messages may pass."""
        self._full = False
        self._writes_blocked = False
        self._blocked_pieces: list[memoryview] = []
        """Pieces written while fault injection blocks the connection."""
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done when the connection is closed."""
        self.agreed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done when the peer's hello was accepted."""
        self.pull: Callable[[int], memoryview | None] | None = None
        """Returns the next bytes to send; set by the connection's lane."""
        self._owner = owner
        self._registry = registry
        self._handshake_s = handshake_s
        self._shaper = shaper
        self._transport: asyncio.Transport | None = None
        # weakly: a reference cycle would keep the buffers until the next garbage collection, minutes later
        self._weak_self = weakref.proxy(self)
        self._parser = FrameParser(registry, self._weak_self, max_payload=0)
        self._parser.max_header = HELLO_BYTES
        self._early_frames: list[tuple[object, tuple[Array, ...], str]] = []
        """(message, tensors, reason for skipping) of the frames that arrived before `go_live`."""
        self._pauses: set[str] = set()
        """The reasons for which the connection is not read at the moment."""
        self._intake: Intake | None = None
        """Limits what the peer costs, once its identity is known."""
        self._timer: asyncio.TimerHandle | None = None
        self._reason = ""
        self._read_limit = min(BUFFER_BYTES, shaper.read_chunk) if shaper is not None else 1 << 30
        self._arrivals = Arrivals(0)
        self._receiver: PieceReceiver | None = None
        self._close_streams: Callable[[], None] | None = None

    # Called by the owner

    @property
    def blocked(self) -> bool:
        """Whether the socket takes no bytes at the moment."""
        return self._full or self._writes_blocked

    @property
    def socket(self) -> socket.socket | None:
        """The connection's socket, which belongs to asyncio; None if it is closed."""
        return None if self._transport is None else self._transport.get_extra_info("socket")

    @property
    def remote_address(self) -> tuple[Any, ...] | None:
        """The address of the other end, as `getpeername` returns it; None if it is closed."""
        return None if self._transport is None else self._transport.get_extra_info("peername")

    @property
    def in_payload(self) -> bool:
        """Whether a tensor has arrived in part."""
        return self._parser.in_payload or self.has_undelivered

    @property
    def has_undelivered(self) -> bool:
        """Whether messages wait for a payload that comes over the streams."""
        return len(self._arrivals) > 0

    def use_streams(self, receiver: PieceReceiver, close: Callable[[], None]) -> None:
        """Accept striped frames, whose payloads arrive at `receiver`. `close` is called when the connection ends."""
        self._arrivals = Arrivals(self._owner.usage_of(self.peer_id).kept[Lane.BULK].limit)
        self._receiver = receiver
        self._close_streams = close
        self._parser.on_striped = self._on_striped

    def on_streamed(self, nbytes: int) -> None:
        """Credit the peer's account with bytes of tensors that have passed the streams, in either direction."""
        self._owner.usage_of(self.peer_id).on_streamed(nbytes)

    def block(self, *, outgoing: bool, incoming: bool) -> None:
        """Fault injection: send or read nothing, as if the network lost all packets. Both False ends the fault."""
        self.pause("blocked", incoming)
        before = self._writes_blocked
        self._writes_blocked = outgoing
        if before and not outgoing:
            pieces = self._blocked_pieces
            self._blocked_pieces = []
            for piece in pieces:
                self.write(piece)
            self._owner.on_writable(self)

    def send_now(self, message: object) -> None:
        """Write a link message before the connection belongs to a lane."""
        for piece in build(self._registry, message).buffers:
            self.write(piece)

    def accept(self, hello: Hello, max_payload: int) -> None:
        """Accept the peer's hello. From the next frame on the connection carries its lane."""
        self.hello = hello
        if not self.agreed.done():
            self.agreed.set_result(None)
        self._parser.lane = hello.lane
        self._parser.max_payload = max_payload
        self._parser.max_header = MAX_HEADER
        self._stop_timer()

    def go_live(self) -> None:
        """Both lanes are connected: deliver the frames that waited, and all later ones."""
        self.live = True
        early = self._early_frames
        self._early_frames = []
        for message, tensors, skipped in early:
            if not self.live:
                return
            if skipped:
                self._owner.on_skipped(self, message, skipped)
            else:
                self._owner.on_frame(self, message, tensors)
        self.pause("not live", False)

    def write(self, piece: memoryview) -> None:
        """Write bytes to the socket; a closing connection drops them."""
        if self._writes_blocked:
            self._blocked_pieces.append(piece)
        elif self._transport is not None and not self._transport.is_closing():
            self._transport.write(piece)

    def close(self, reason: str) -> None:
        """Close after all written bytes are sent."""
        self._reason = self._reason or reason
        self._stop_receiving()
        self._stop_timer()
        if self._transport is not None and not self._transport.is_closing():
            self._pauses.clear()
            self._transport.resume_reading()
            self._transport.close()

    def abort(self, reason: str) -> None:
        """Close at once."""
        self._reason = self._reason or reason
        self._stop_receiving()
        self._stop_timer()
        if self._transport is not None:
            self._transport.abort()

    # Called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Read the peer's identity after the TLS handshake, and wait for its hello. Hand gossip over to the owner."""
        assert isinstance(transport, asyncio.Transport)
        if transport.get_extra_info("ssl_object").selected_alpn_protocol() == GOSSIP:
            self._owner.upgrade(transport)
            return
        self._transport = transport
        transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES if self._shaper is None else 32 << 10)
        if self._shaper is not None and hasattr(transport, "set_read_buffer_limits"):
            transport.set_read_buffer_limits(high=self._shaper.socket_buffer)
        self._timer = asyncio.get_running_loop().call_later(self._handshake_s, self._no_hello)
        try:
            self.peer_id = peer_id_of(transport.get_extra_info("ssl_object"))
        except IdentityError as error:
            self._malformed(WireError("bad-identity", str(error)))
            return
        self._intake = Intake(self._owner.usage_of(self.peer_id), self._registry, self._weak_self, self._new_activation)
        self._parser.allocate = self._intake.allocate
        self._owner.on_connected(self)
        self._intake.after_reading()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for the next bytes."""
        return self._parser.feed_buffer(self._read_limit)

    def buffer_updated(self, nbytes: int) -> None:
        """Parse the bytes that were read into the buffer."""
        self._owner.on_bytes(self, nbytes)
        self._parse(nbytes)
        if self._shaper is not None and self.hello is not None:
            self._shaper.received(self, nbytes)

    def pause_writing(self) -> None:
        """Note that the socket takes no more bytes."""
        self._full = True

    def resume_writing(self) -> None:
        """Tell the owner that the socket takes bytes again."""
        self._full = False
        if not self._writes_blocked:
            self._owner.on_writable(self)

    def eof_received(self) -> bool | None:
        """Note that the peer has closed its side, and let asyncio close the connection."""
        self._reason = self._reason or "the peer closed the connection"
        return None

    def connection_lost(self, exc: Exception | None) -> None:
        """Release what the closed connection holds, and tell the owner."""
        self._stop_timer()
        self._stop_receiving()
        if self._intake is not None:
            self._intake.close()
        self._transport = None  # a reference cycle with asyncio's TLS would keep a third of a mebibyte
        self.live = False
        if self._shaper is not None:
            self._shaper.forget(self)
        reason = self._reason or (f"{type(exc).__name__}: {exc}" if exc else "the connection was closed")
        if not self.closed.done():
            self.closed.set_result(None)
        self._owner.on_closed(self, reason)

    # Called by the parser

    def admit(self, message: object, specs: tuple[TensorSpec, ...]) -> str | None:
        """Accept only a hello or a refusal first; afterwards ask the owner."""
        if self.hello is None:
            # A peer that was dialled through a `tessera relay` says so with `Tunnelled`, ahead of its hello.
            if not (isinstance(message, Hello | Refusal) or (isinstance(message, Tunnelled) and self.is_dialled)):
                raise WireError("no-hello", f"{type(message).__name__} arrived before the hello")
            return None
        if not specs:
            return None
        assert self._intake is not None
        return self._intake.refusal(message) or self._owner.admit(self, message, specs)

    def on_frame(self, message: object, tensors: tuple[Array, ...]) -> None:
        """Handle a complete frame: a step of the handshake, or a message, which is delivered after all earlier ones."""
        if isinstance(message, Refusal):
            self._owner.on_refusal(self, message)
        elif isinstance(message, Tunnelled):
            if self.hello is not None or self.is_tunnelled:
                raise WireError("second-hello", "a second hello over one connection")
            self.is_tunnelled = True
            self.path = Path.RELAYED
        elif isinstance(message, Hello):
            if self.hello is not None:
                raise WireError("second-hello", "a second hello over one connection")
            self._owner.on_hello(self, message)
        elif self._intake is not None and (reason := self._intake.take(message, self._parser.header_bytes)) is not None:
            self.on_skipped(message, reason)
        elif self.has_undelivered:
            self._arrivals.add(Arrival(message, "", tensors))
        else:
            self._deliver(message, tensors, "")

    def on_skipped(self, message: object, reason: str) -> None:
        """Report a frame whose tensors were dropped, after all earlier messages."""
        if self.has_undelivered:
            self._arrivals.add(Arrival(message, reason))
        else:
            self._deliver(message, (), reason)

    def _on_striped(self, frame: StripedFrame) -> bool:
        """Expect the payload of a frame; return whether the next frame may follow at once."""
        assert self._intake is not None
        assert self._receiver is not None
        refusal = frame.refusal or self._intake.take(frame.message, self._parser.header_bytes) or ""
        payload = self._receiver.expect(frame.nbytes, None if refusal else self._intake.allocate(frame.nbytes))
        self._arrivals.add(Arrival(frame.message, refusal, payload=payload, specs=frame.specs))
        self._check_room()  # one read may bring hundreds of headers
        return not self._pauses

    # Called by the streams

    def on_pieces(self, nbytes: int) -> None:
        """Count bytes that have arrived over the streams, and deliver the messages that are now complete."""
        self._owner.on_bytes(self, nbytes)
        self._deliver_arrivals()

    def on_bad_stream(self, error: WireError) -> None:
        """Abort the connection, because one of its streams has carried invalid data."""
        self._malformed(error)

    # Called by the shaper

    @property
    def shaped_lane(self) -> Lane:
        """The lane that it carries."""
        return self.hello.lane if self.hello is not None else Lane.CONTROL

    def next_piece(self, limit: int) -> memoryview | None:
        """Return the next bytes of its lane, or None."""
        return self.pull(limit) if self.live and self.pull is not None else None

    def deliver(self, piece: memoryview) -> None:
        """Write a piece whose emulated delay has passed."""
        if self.live:
            self.write(piece)

    def pace(self, paused: bool) -> None:
        """Pause or resume reading, to emulate the downlink."""
        self.pause("downlink", paused)

    # Called by the intake

    def pause(self, why: str, paused: bool) -> None:
        """Stop reading for a reason, or end that. The connection is read while there is no reason."""
        before = bool(self._pauses)
        was_reason = why in self._pauses
        if paused:
            self._pauses.add(why)
        else:
            self._pauses.discard(why)
        if was_reason and not paused and (self.has_undelivered or self._parser.is_held):
            asyncio.get_running_loop().call_soon(self._continue)
        if self._transport is None or self._transport.is_closing() or before == bool(self._pauses):
            return
        if self._pauses:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    # Internal

    def _parse(self, nbytes: int) -> None:
        try:
            self._parser.fed(nbytes)
        except WireError as error:
            self._malformed(error)
        if self._intake is not None:
            self._intake.after_reading()
            if self.hello is not None and self.hello.lane is Lane.BULK and not self._parser.in_payload:
                self._check_room()

    def _check_room(self) -> None:
        assert self._intake is not None
        self._intake.check_room()
        if self.has_undelivered and self._arrivals.is_full:
            self.pause("arrivals", True)

    def _continue(self) -> None:
        """Deliver and parse what waited during a pause, since no further bytes may arrive to trigger that."""
        self._deliver_arrivals()
        if self._parser.is_held and not self._pauses and self._receiver is not None:
            self._parse(0)

    def _deliver_arrivals(self) -> None:
        # Only backpressure lets delivery go on. While the connection is being replaced, for example, its successor's
        # hello has already said how many messages were delivered.
        while self._pauses <= _BACKPRESSURE and (arrival := self._arrivals.take()) is not None:
            tensors = arrival.tensors
            if arrival.payload is not None and arrival.payload.target is not None:
                assert self._intake is not None
                tensors = split_payload(arrival.payload.target, arrival.specs, self._intake.allocate)
                self.on_streamed(arrival.payload.nbytes)
            self._deliver(arrival.message, tensors, arrival.refusal)
        if not self._arrivals.is_full:
            self.pause("arrivals", False)

    def _deliver(self, message: object, tensors: tuple[Array, ...], skipped: str) -> None:
        if not self.live:
            self._early_frames.append((message, tensors, skipped))
            self.pause("not live", True)
        elif skipped:
            self._owner.on_skipped(self, message, skipped)
        else:
            self._owner.on_frame(self, message, tensors)

    def _stop_receiving(self) -> None:
        self._parser.stop()
        self._arrivals.clear()
        if self._close_streams is not None:
            self._close_streams()
        self._close_streams = None
        self._receiver = None
        self._parser.on_striped = None

    def _malformed(self, error: WireError) -> None:
        self._owner.on_malformed(self, error)
        self.abort(f"{error.reason}: {error.detail}")

    def _no_hello(self) -> None:
        self._malformed(WireError("no-hello", f"no hello within {self._handshake_s:g} s"))

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
