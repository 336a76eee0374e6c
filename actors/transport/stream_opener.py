"""Opens and accepts *streams*: further connections beside a link's bulk connection, which carry its large tensors.

Each stream has its own thread and TCP window, so several fill a fast or distant link better than one connection
(`streams/`). The streams of one bulk connection are its *bundle*, and a random *token* names the bundle in their
hellos. `TcpTransport` passes offers, requests and accepted connections to `StreamOpener`.

The side that has accepted a bulk connection offers streams, if both hellos name a version that has them. Only
the other side can be sure to reach its peer, so it opens the streams of both directions:

    STREAM_BYTE | TLS handshake, with the contexts of all other connections | a StreamHello from each side | records

A stream takes the path of its bulk connection: to the same address, or by a further call through the `tessera relay`.
A link that a participant relays has no streams. Neither do participants with a limited rate take part.

    the dialler wants to send    on_offer, later _open(sends=True) -> _dial -> the peer's accept
    the acceptor wants to send   StreamsWanted -> the dialler's on_wanted -> _dial -> accept

`sends` is True if this participant sends the tensors, and `hello.sends` if the hello's author does. A connection with a
`LineHello` is no stream, but a bandwidth test of `tessera doctor`, which `LineTests` serves.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial

from actors.transport.connections.acceptor import STREAM_BYTE
from actors.transport.connections.connection import SHUTDOWN_S, Connection
from actors.transport.connections.handshake import NOT_A_MEMBER
from actors.transport.connections.intake import CONNECTION_WORK
from actors.transport.connections.messages import (
    LINK_MESSAGES,
    LineHello,
    Refusal,
    StreamHello,
    StreamOffer,
    StreamsWanted,
    Tunnelled,
)
from actors.transport.connections.peer_usage import PeerUsages
from actors.transport.connections.profile import LinkProfile
from actors.transport.connections.refusals import Refusals
from actors.transport.connections.sockets import address_of, connect, open_window
from actors.transport.line_tests import LineTests
from actors.transport.links.bundle import Bundle
from actors.transport.links.link import PeerLink
from actors.transport.relays import GuestSocket
from actors.transport.security.tls import TlsContexts, peer_id_of
from actors.transport.streams.limits import MAX_RELAYED_STREAMS, MAX_STREAMS_IN_ALL, WINDOW_BYTES
from actors.transport.streams.records import RecordSocket, new_secret
from actors.transport.streams.stream import Stream
from actors.transport.wire.errors import IdentityError, WireError
from actors.transport.wire.frame import PREFIX, build, read_header, read_prefix
from actors.transport.wire.schema import Lane
from actors.transport.wire.values import Path

logger = logging.getLogger("tessera.transport")

MAX_HELLO_BYTES = 1024


class StreamOpener:
    """Gives streams to the links of one participant, within one limit for all of them.

    Args:
        tls: the contexts of the participant.
        links: by peer id.
        profile: has the time limit for a handshake, and the most streams of a link.
        usages: the accounts of the peers.
        refusals: counts the streams that are refused.
        line_tests: takes the connections that only measure the line.
    """

    def __init__(
        self,
        tls: TlsContexts,
        links: Mapping[str, PeerLink],
        profile: LinkProfile,
        usages: PeerUsages,
        refusals: Refusals,
        line_tests: LineTests,
    ) -> None:
        self._line_tests = line_tests
        self._tls = tls
        self._links = links
        self._profile = profile
        self._usages = usages
        self._refusals = refusals
        self._loop = asyncio.get_running_loop()
        self._streams: set[asyncio.Future[None]] = set()
        """Each is done when its stream is closed."""
        self._dials: set[asyncio.Future[None]] = set()

    def offer(self, link: PeerLink, connection: Connection) -> None:
        """Tell the peer that it may add streams to a bulk connection that it has dialled."""
        token = secrets.token_hex(8)
        link.lanes[Lane.BULK].add_bundle(connection, token, lambda _, count: link.tell(StreamsWanted(token, count)))
        connection.send_now(StreamOffer(token))

    def on_offer(
        self,
        link: PeerLink,
        connection: Connection,
        offer: StreamOffer,
        call: Callable[[], Awaitable[socket.socket]] | None = None,
    ) -> None:
        """Create the bundle for a bulk connection that was dialled here, since the peer accepts streams for it.

        call: returns a further connection to the peer, if the bulk connection's address does not lead there.
        """
        lane = link.lanes[Lane.BULK]
        if lane.connection is connection and lane.bundle is None and connection.remote_address is not None:
            bundle = lane.add_bundle(connection, offer.token, partial(self._open, sends=True))
            bundle.address = address_of(connection.remote_address)
            bundle.connect = call

    def on_wanted(self, link: PeerLink, wanted: StreamsWanted) -> None:
        """Open the streams that the peer asks for, over which it will send."""
        bundle = link.lanes[Lane.BULK].bundle
        if bundle is not None and bundle.token == wanted.token and bundle.count.may_open(self._loop.time()):
            self._open(bundle, wanted.count, sends=False)

    async def accept(self, plain: socket.socket) -> None:
        """Take or close a connection that begins with `STREAM_BYTE`. Raises OSError if its TLS handshake fails."""
        with contextlib.ExitStack() as stack:
            stack.enter_context(plain)
            plain.recv(len(STREAM_BYTE))
            sock = stack.enter_context(_wrap(self._tls.server, plain, server_side=True))
            peer_id = ""
            try:
                async with asyncio.timeout(self._profile.handshake_s):
                    await _when_ready(sock, sock.do_handshake)
                    peer_id = peer_id_of(sock)
                    is_too_often = self._usages.of(peer_id).spend(CONNECTION_WORK, self._loop.time()) > 0
                    hello = await _read_hello(sock)
                if isinstance(hello, LineHello):
                    if isinstance(plain, GuestSocket):
                        _write_hello(sock, Tunnelled())
                    self._take_test(sock, peer_id, hello)
                elif not is_too_often:
                    self._take_stream(sock, peer_id, hello)
            except (IdentityError, WireError) as error:
                self._refusals.count("bad-stream", f"{peer_id[:8] or 'a peer'}: {error}", peer_id)

    async def close(self) -> None:
        """Wait for the threads, after all connections were closed."""
        self._line_tests.close()
        if self._streams or self._dials:
            await asyncio.wait(self._streams | self._dials, timeout=SHUTDOWN_S)

    def _take_test(self, sock: ssl.SSLSocket, peer_id: str, hello: LineHello) -> None:
        """Serve or refuse a connection that only measures the bandwidth."""
        if (refusal := self._line_tests.admit(peer_id, hello)) is not None:
            _write_hello(sock, refusal)
            return
        self._line_tests.serve(self._new_stream(_answer(sock, hello)), sends=not hello.sends)

    def _take_stream(self, sock: ssl.SSLSocket, peer_id: str, hello: StreamHello) -> None:
        """Add a stream to the bundle that its hello names, unless that has gone, or has enough."""
        link = self._links.get(peer_id)
        if link is None:
            raise WireError("not-a-member", f"it {NOT_A_MEMBER}")
        bundle = link.lanes[Lane.BULK].bundle
        # A bundle with an address is one whose streams this side dials, so it takes none from the peer.
        if bundle is None or bundle.address is not None or bundle.token != hello.token:
            return
        sends = not hello.sends
        if not (bundle.connection.live and self._has_room(bundle, sends=sends)):
            return
        if sends and len(bundle.sender) >= bundle.count.wanted(self._loop.time()):
            return
        self._add(bundle, _answer(sock, hello), sends=sends)

    def _has_room(self, bundle: Bundle, *, sends: bool) -> bool:
        """Whether the limits allow a bundle one more stream in a direction, whatever the demand."""
        if len(self._streams) + len(self._dials) >= MAX_STREAMS_IN_ALL:
            return False
        # Streams that are being given back are still open, and count.
        leaving = len(bundle.sender.open_streams) - len(bundle.sender) if sends else 0
        most = self._profile.max_streams
        if bundle.connection.path is not Path.DIRECT:
            most = min(most, MAX_RELAYED_STREAMS)
        return bundle.streams(sends=sends) + leaving < most

    def _new_stream(self, records: RecordSocket) -> Stream:
        stream = Stream(records)
        self._streams.add(stream.closed)
        stream.closed.add_done_callback(self._streams.discard)
        return stream

    def _add(self, bundle: Bundle, records: RecordSocket, *, sends: bool) -> None:
        if sends:
            bundle.sender.add(self._new_stream(records))
        else:
            open_window(records.sock, WINDOW_BYTES)
            bundle.receiver.add(self._new_stream(records))

    def _open(self, bundle: Bundle, count: int, *, sends: bool) -> None:
        """Dial until a bundle has this many streams in one direction."""
        if bundle.address is None or not bundle.connection.live:
            return
        while bundle.streams(sends=sends) < count and self._has_room(bundle, sends=sends):
            if self._usages.of(bundle.connection.peer_id).spend(CONNECTION_WORK, self._loop.time()) > 0:
                return
            dial = self._loop.create_task(self._dial(bundle, bundle.address, sends=sends))
            bundle.dials[dial] = sends
            self._dials.add(dial)
            dial.add_done_callback(bundle.dials.pop)
            dial.add_done_callback(self._dials.discard)

    async def _dial(self, bundle: Bundle, address: str, *, sends: bool) -> None:
        """Open one stream and add it to the bundle. A failure is logged and counted."""
        peer_id = bundle.connection.peer_id
        with contextlib.ExitStack() as stack:
            try:
                async with asyncio.timeout(self._profile.handshake_s):
                    plain = stack.enter_context(await (bundle.connect() if bundle.connect else connect(address, None)))
                    plain.send(STREAM_BYTE)
                    sock = stack.enter_context(_wrap(self._tls.client, plain, server_side=False))
                    await _when_ready(sock, sock.do_handshake)
                    if peer_id_of(sock) != peer_id:
                        raise IdentityError("another participant answers there")
                    hello = StreamHello(bundle.token, sends, new_secret())
                    _write_hello(sock, hello)
                    answer = await _read_hello(sock)
                    records = RecordSocket.after_hellos(sock, hello.secret, answer.secret)
            except (OSError, ValueError, IdentityError, WireError) as error:
                logger.info("cannot add a stream to the link to %s at %s: %r", peer_id[:8], address, error)
                bundle.count.on_failed(self._loop.time())
                return
        self._add(bundle, records, sends=sends)


def _wrap(context: ssl.SSLContext, plain: socket.socket, *, server_side: bool) -> ssl.SSLSocket:
    """Return a TLS socket whose connection a thread can take over later, unlike those of asyncio. Raises OSError."""
    plain.getpeername()  # Python 3.11 loses a socket that its peer has reset before it is wrapped
    return context.wrap_socket(plain, server_side=server_side, do_handshake_on_connect=False)


async def _when_ready[Result](sock: ssl.SSLSocket, call: Callable[[], Result]) -> Result:
    """Repeat a call of a non-blocking socket until it succeeds. Raises OSError."""
    loop = asyncio.get_running_loop()
    while True:
        is_ready = asyncio.Event()
        try:
            return call()
        except ssl.SSLWantReadError:
            loop.add_reader(sock.fileno(), is_ready.set)
        except ssl.SSLWantWriteError:
            loop.add_writer(sock.fileno(), is_ready.set)
        try:
            await is_ready.wait()
        finally:
            loop.remove_reader(sock.fileno())
            loop.remove_writer(sock.fileno())


def _write_hello(sock: ssl.SSLSocket, hello: StreamHello | LineHello | Refusal | Tunnelled) -> None:
    """Send a hello or its answer without waiting, since a new socket's buffer has room. Raises OSError."""
    sock.sendall(build(LINK_MESSAGES, hello).buffers[0])


def _answer(sock: ssl.SSLSocket, hello: StreamHello | LineHello) -> RecordSocket:
    """Accept a hello, and take over its connection. Raises OSError or WireError."""
    answer = replace(hello, sends=not hello.sends, secret=new_secret())
    _write_hello(sock, answer)
    return RecordSocket.after_hellos(sock, answer.secret, hello.secret)


async def _read_hello(sock: ssl.SSLSocket) -> StreamHello | LineHello:
    """Read a stream's hello, and no byte beyond it. Raises OSError or WireError."""
    prefix = read_prefix(await _read_exactly(sock, PREFIX.size))
    if prefix.header > MAX_HELLO_BYTES:
        raise WireError("oversized-header", f"a header of {prefix.header} bytes, at most {MAX_HELLO_BYTES}")
    _, hello, _ = read_header(LINK_MESSAGES, prefix, await _read_exactly(sock, prefix.header))
    if not isinstance(hello, StreamHello | LineHello):
        raise WireError("no-hello", f"{type(hello).__name__} arrived instead of the hello of a stream")
    return hello


async def _read_exactly(sock: ssl.SSLSocket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        part = await _when_ready(sock, partial(sock.recv, size - len(data)))
        if not part:
            raise ConnectionResetError("the peer closed the stream")
        data += part
    return data
