"""One TLS connection for gossip: a hello from each side, then short messages.

`GossipLinks`, the *owner*, creates one for each gossip connection that it dials or accepts. This class splits the bytes
into frames, and calls the owner for each. Besides gossip, a peer may ask for a few services, which `FrameKind` lists.

    u8 kind | u24 length | bytes       kinds: see `FrameKind`

A frame and its TLS record fit one segment. Nothing is acknowledged or sent again, because gossip may be lost.

Not every peer is a member. A command on a machine with a certificate may connect just to ask for its own address
(OBSERVE), whether it can be reached (DIAL_BACK), its bandwidth (SPEED), or how a hosted run starts (NOTICE). Until the
hello is `accepted`, only HELLO, REFUSAL and BYE are allowed.
"""

from __future__ import annotations

import asyncio
import enum
import time
from itertools import count
from typing import Protocol

from actors.transport.connections.address import split_address
from actors.transport.connections.messages import LINK_MESSAGES, Envelope, Hello, Observed, Refusal
from actors.transport.connections.sockets import address_of
from actors.transport.gossip.access_link import MAX_BYTES
from actors.transport.security.tls import peer_id_of
from actors.transport.wire.errors import IdentityError, WireError

MAX_FRAME = 512 << 10
MAX_HELLO = 8 << 10
MAX_OBSERVATIONS = 4
"""The most OBSERVE and NOTICE requests on one connection, since an answer is longer than its request."""
WRITE_LIMIT = 1 << 20
"""Above this many unsent bytes, further messages to a slow peer are dropped."""
_BUFFER = 16 << 10
_NUMBERS = count()


class FrameKind(enum.IntEnum):
    """The content of a frame."""

    DATA = 0
    """A message of the membership protocol."""
    HELLO = 1
    REFUSAL = 2
    BYE = 3
    """The sender closes the connection on purpose."""
    DIAL_BACK = 4
    """Asks the receiver to connect back, as a test of whether the sender can be reached."""
    OBSERVE = 5
    """Asks from which address the receiver sees this connection come. OBSERVED answers."""
    OBSERVED = 6
    ENVELOPE = 7
    """A signed message that relays forward to a member without a link."""
    SPEED = 8
    """A request or answer of a speed test."""
    NOTICE = 9
    """Asks the host of a run for its *notice*, which says how to start, or answers that."""


class GossipOwner(Protocol):
    """Accepts or refuses connections, and takes their messages."""

    def gossip_connected(self, connection: GossipConnection) -> None:
        """The TLS handshake succeeded."""

    def gossip_read(self, connection: GossipConnection, nbytes: int) -> None:
        """Bytes were received and handled."""

    def gossip_hello(self, connection: GossipConnection, hello: Hello) -> None:
        """The peer's hello arrived."""

    def gossip_data(self, connection: GossipConnection, data: bytes) -> None:
        """A message arrived from an accepted peer."""

    def gossip_envelope(self, connection: GossipConnection, envelope: Envelope) -> None:
        """An accepted peer passes on a message."""

    def gossip_speed_test(self, connection: GossipConnection, request: bytes) -> bytes:
        """Return the answer to an accepted peer that measures its connection; see `access_link`."""

    def gossip_notice(self, connection: GossipConnection, request: bytes) -> bytes:
        """Return the answer to an accepted peer that asks for the host's newest notice."""

    def gossip_dial_back(self, connection: GossipConnection, host: str, request: bytes) -> None:
        """An accepted peer, whose connection comes from `host`, asks whether it can be reached. Raises WireError."""

    def gossip_observed(self, connection: GossipConnection, host: str) -> None:
        """An accepted peer says from where this connection comes. Raises ValueError for an impossible host."""

    def gossip_refused(self, connection: GossipConnection, reason: str, detail: str) -> None:
        """Invalid bytes arrived, or the peer refuses the connection. The caller closes the connection."""

    def gossip_closed(self, connection: GossipConnection) -> None:
        """The connection closed."""


class GossipConnection(asyncio.BufferedProtocol):
    """One connection, dialled or accepted."""

    def __init__(self, owner: GossipOwner, hello: Hello, handshake_s: float, *, dialled: bool) -> None:
        self.peer_id = ""
        """The peer's identity, verified by TLS."""
        self.dialled = dialled
        self.accepted = False
        """Whether the connection's hello was accepted."""
        self.closed_orderly = False
        """One side announced the close, or refused the connection."""
        self.used_at = self.heard_at = 0.0
        self.number = next(_NUMBERS)
        """Higher for later connections."""
        self.agreed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._observations = 0
        """The number of OBSERVE and NOTICE requests that were answered; see `MAX_OBSERVATIONS`."""
        self._asked = False
        """The peer was asked what it observes, and has not answered."""
        self._free_bytes = 0
        """Bytes of speed tests, which have their own limit and are not charged to the peer as gossip."""
        self._owner = owner
        self._hello = hello
        self._handshake_s = handshake_s
        self._transport: asyncio.Transport | None = None
        self._buffer = bytearray(_BUFFER)
        self._waiting = bytearray()
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_asked(self) -> bool:
        """Whether a NOTICE request has partly arrived. One that carries a club's files may take a while."""
        is_allowed = self.accepted and self._observations < MAX_OBSERVATIONS
        return is_allowed and len(self._waiting) > 0 and self._waiting[0] == FrameKind.NOTICE

    # Called by the owner

    def accept(self) -> None:
        """Accept the peer's hello."""
        self.accepted = True
        self._stop_timer()
        if not self.agreed.done():
            self.agreed.set_result(None)

    def send(self, kind: FrameKind, body: bytes, limit: int = WRITE_LIMIT) -> bool:
        """Write a frame, unless more than `limit` bytes wait. Returns False if it was dropped."""
        transport = self._transport
        if transport is None or transport.is_closing() or transport.get_write_buffer_size() > limit:
            return False
        transport.write(bytes((kind, *len(body).to_bytes(3, "big"))) + body)
        return True

    def ask_for_observation(self) -> None:
        """Ask the peer from where this connection comes."""
        self._asked = self.send(FrameKind.OBSERVE, b"")

    def refuse(self, refusal: Refusal) -> None:
        """Send a refusal and close."""
        self.send(FrameKind.REFUSAL, LINK_MESSAGES.encode(refusal))
        self.close()

    def close(self) -> None:
        """Announce the close, and close after all bytes are sent."""
        self.closed_orderly = True
        self._stop_timer()
        if self._transport is not None and not self._transport.is_closing():
            self.send(FrameKind.BYE, b"")
            self._transport.close()

    def pause(self, seconds: float) -> None:
        """Do not read for a while."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()
            asyncio.get_running_loop().call_later(seconds, self._resume)

    def _resume(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def abort(self) -> None:
        """Close at once."""
        self._stop_timer()
        if self._transport is not None:
            self._transport.abort()

    # Called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Read the peer's identity after the TLS handshake, send the hello, and start the timeout for the peer's."""
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        error = WireError("no-hello", f"no hello within {self._handshake_s:g} s")
        self._timer = asyncio.get_running_loop().call_later(self._handshake_s, self._malformed, error)
        try:
            self.peer_id = peer_id_of(transport.get_extra_info("ssl_object"))
        except IdentityError as invalid:
            self._malformed(WireError("bad-identity", str(invalid)))
            return
        self._owner.gossip_connected(self)
        self.send(FrameKind.HELLO, LINK_MESSAGES.encode(self._hello))

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for the next bytes."""
        return memoryview(self._buffer)

    def buffer_updated(self, nbytes: int) -> None:
        """Handle the frames that the new bytes complete, and charge the bytes to the peer."""
        self._waiting += memoryview(self._buffer)[:nbytes]
        try:
            self._read()
        except WireError as error:
            self._malformed(error)
        free = min(nbytes, self._free_bytes)
        self._free_bytes -= free
        # A NOTICE request is not charged: it has no signed statements, and would take seconds at the rate of gossip.
        if self.is_asked:
            free = nbytes
        self._owner.gossip_read(self, nbytes - free)

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell the owner that the connection has closed."""
        self._stop_timer()
        self._transport = None  # a reference cycle with asyncio's TLS would keep a third of a mebibyte
        if not self.closed.done():
            self.closed.set_result(None)
        self._owner.gossip_closed(self)

    def eof_received(self) -> bool | None:
        """Let asyncio close the connection, since the peer has closed its side."""
        return None

    # Internal

    def _read(self) -> None:
        """Handle the complete frames in the received bytes."""
        waiting = self._waiting
        while len(waiting) >= 4 and self._transport is not None and not self._transport.is_closing():
            size = int.from_bytes(waiting[1:4], "big")
            limit = MAX_FRAME if self.accepted else MAX_HELLO
            if size > limit:
                raise WireError("oversized-gossip", f"a gossip frame of {size} bytes, at most {limit}")
            if len(waiting) < 4 + size:
                return
            kind = waiting[0]
            body = bytes(waiting[4 : 4 + size])
            del waiting[: 4 + size]
            self._frame(kind, body)

    def _frame(self, kind: int, body: bytes) -> None:
        """Handle one frame. Raises WireError for a kind that is not allowed in the connection's present state."""
        if kind == FrameKind.DATA and self.accepted:
            self._owner.gossip_data(self, body)
        elif kind == FrameKind.ENVELOPE and self.accepted:
            envelope = LINK_MESSAGES.decode(body)
            if not isinstance(envelope, Envelope):
                raise WireError("bad-envelope", f"{type(envelope).__name__} arrived instead of an envelope")
            self._owner.gossip_envelope(self, envelope)
        elif kind == FrameKind.HELLO and not self.accepted:
            hello = LINK_MESSAGES.decode(body)
            if not isinstance(hello, Hello):
                raise WireError("no-hello", f"{type(hello).__name__} arrived instead of a hello")
            self._owner.gossip_hello(self, hello)
        elif kind == FrameKind.REFUSAL:
            refusal = LINK_MESSAGES.decode(body)
            if not isinstance(refusal, Refusal):
                raise WireError("bad-header", "a refusal frame without a refusal")
            self._end("refused-by-peer", f"{self.peer_id[:8]}: {refusal.reason}: {refusal.detail}")
        elif kind == FrameKind.DIAL_BACK and self.accepted:
            if self._transport is not None and (source := self._transport.get_extra_info("peername")):
                self._owner.gossip_dial_back(self, split_address(address_of(source))[0], body)
        elif kind == FrameKind.OBSERVE and self.accepted and self._observations < MAX_OBSERVATIONS:
            self._observations += 1
            if self._transport is not None and (source := self._transport.get_extra_info("peername")):
                self.send(FrameKind.OBSERVED, LINK_MESSAGES.encode(Observed(address_of(source), time.time())))
        elif kind == FrameKind.OBSERVED and self.accepted and self._asked:
            self._observed(body)
        elif kind == FrameKind.SPEED and self.accepted:
            if answer := self._owner.gossip_speed_test(self, body):
                self._free_bytes += len(body)
            self.send(FrameKind.SPEED, answer, limit=MAX_BYTES if answer else WRITE_LIMIT)
        elif kind == FrameKind.NOTICE and self.accepted and self._observations < MAX_OBSERVATIONS:
            self._observations += 1
            self.send(FrameKind.NOTICE, self._owner.gossip_notice(self, body))
        elif kind == FrameKind.BYE:
            self.closed_orderly = True
            if self._transport is not None:
                self._transport.close()
        else:
            raise WireError("bad-gossip", f"an unexpected frame of kind {kind}")

    def _observed(self, body: bytes) -> None:
        seen = LINK_MESSAGES.decode(body)
        self._asked = False
        try:
            self._owner.gossip_observed(self, split_address(seen.address if isinstance(seen, Observed) else "")[0])
        except ValueError:
            raise WireError("bad-gossip", "an observation without an IP address") from None

    def _malformed(self, error: WireError) -> None:
        self._end(error.reason, f"gossip from {self.peer_id[:8] or 'an unknown peer'}: {error.detail}")

    def _end(self, reason: str, detail: str) -> None:
        self.closed_orderly = True
        self._owner.gossip_refused(self, reason, detail)
        self.abort()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
