"""Accepts connections: each waits for its first byte, and then does a TLS handshake.

`TcpTransport` gives its listening sockets to one `Acceptor`. The first byte tells an ordinary TLS connection from a
parallel stream of a link, and from a request to be relayed. A *source* is a client's IP address. `FairRate` limits how
often each source may begin something, and `FairPlaces` how many unauthenticated connections are open.

The accept loop does not use asyncio's servers, because they hide failed handshakes, which have to be counted.

Anybody can connect. A silent connection costs a socket, and a TLS handshake about a millisecond of the processor. Both
are shared fairly: each source address gets as much as any other, and addresses from which members have connected keep
their places when many others come.

A connection passes these limits, and its first byte then decides who takes it:

    accepted -> within CONNECTS_PER_S -> waits in `_silent` -> first byte, within HANDSHAKES_PER_S
        0x16          TLS handshake (waits in `_shaking`), then a `Connection`
        STREAM_BYTE   the same wait, but `stream` does the handshake
        RELAY_BYTE    `relay` forwards it to another member

Most connections come from a listening socket. Two kinds do not: one that is *tunnelled* through a `tessera relay`
(`take`), and one that this participant has opened itself, but whose other side speaks first (`adopt`).
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections import Counter, OrderedDict
from collections.abc import Callable, Coroutine, Hashable
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import IPv4Address, ip_address, ip_network
from typing import Any

from actors.transport.connections.address import join_address
from actors.transport.connections.connection import SHUTDOWN_S, Connection
from actors.transport.connections.refusals import Refusals
from actors.transport.connections.sockets import set_options
from actors.transport.wire.values import Path

HANDSHAKES_PER_S = 128.0
"""TLS handshakes per second, shared by all unknown source addresses; about a tenth of a core. With more, a flood takes
time from training; with less, a large mesh on one machine takes longer to form."""
CONNECTS_PER_S = 512.0
"""New connections per second, shared in the same way. Further ones are closed at once, which costs a tenth."""
MIN_BURST = 4.0
"""What each source may begin at once: two lanes, gossip, and one again."""
_ACTIVE_S = 2.0
"""A source that begins nothing for this long is forgotten, and begins with a full share."""
_MAX_MEMBER_SOURCES = 1024

MAX_SILENT = 256
"""Connections that have not sent a byte. Dialling participants send their first bytes at once."""
MAX_HANDSHAKES = 64
"""TLS handshakes at once; each takes a third of a mebibyte. With `HANDSHAKES_PER_S`, each has at least half a second,
also while many sources connect."""
MAX_ACCEPTED = 128
"""Connections that are accepted at once, in about 10 ms. With fewer, those of a flood fill the queue of the system,
which then drops the others."""
_TLS_HANDSHAKE = b"\x16"
"""First byte of every TLS connection."""
RELAY_BYTE = b"R"
"""First byte of a connection between two others, which this participant relays."""
FIRST_BYTES = (_TLS_HANDSHAKE, RELAY_BYTE)
STREAM_BYTE = b"S"
"""First byte of a parallel stream, in front of its TLS handshake."""
_RETRY_S = 0.1


@lru_cache(4096)
def source_of(host: str) -> str:
    """Return what counts as one source: an IPv4 address, or the /64 network of an IPv6 address."""
    address = ip_address(host.partition("%")[0])
    if isinstance(address, IPv4Address):
        return str(address)
    return str(address.ipv4_mapped or ip_network((address, 64), strict=False))


class MemberSources:
    """The latest source addresses from which certified participants have connected."""

    def __init__(self) -> None:
        self._sources: OrderedDict[str, None] = OrderedDict()

    def add(self, source: str) -> None:
        """Note that a certified participant has connected from this source."""
        self._sources[source] = None
        self._sources.move_to_end(source)
        if len(self._sources) > _MAX_MEMBER_SOURCES:
            self._sources.popitem(last=False)

    def __contains__(self, source: str) -> bool:
        return source in self._sources


@dataclass
class _Allowance:
    left: float
    at: float


class FairRate:
    """A token bucket for each source, which refills at an equal share of a common rate.

    Args:
        per_s: how often all sources together may begin it per second.
        members: sources that do not share the rate with others.
    """

    def __init__(self, per_s: float, members: MemberSources) -> None:
        self._per_s = per_s
        self._members = members
        self._active: OrderedDict[str, _Allowance] = OrderedDict()
        """The source that was active longest ago comes first."""

    def take(self, source: str, now: float) -> bool:
        """Take one token of a source at `now` (seconds), and return whether it had one."""
        while self._active and now - next(iter(self._active.values())).at > _ACTIVE_S:
            self._active.popitem(last=False)
        sharers = 1 if source in self._members else max(1, len(self._active))
        share = self._per_s / sharers
        burst = max(MIN_BURST, share)
        allowance = self._active.setdefault(source, _Allowance(burst, now))
        allowance.left = min(burst, allowance.left + share * (now - allowance.at))
        allowance.at = now
        self._active.move_to_end(source)
        if allowance.left < 1:
            return False
        allowance.left -= 1
        return True


class FairPlaces[Entry: Hashable]:
    """A limited number of places. When they are full, the source with the most of them loses its oldest one.

    Sources of members lose none to others, unless they have more than a quarter of all places.

    Args:
        limit: number of places.
        members: the sources of members.
    """

    def __init__(self, limit: int, members: MemberSources) -> None:
        self.limit = limit
        self._members = members
        self._entries: dict[Entry, str] = {}
        """Entry -> its source; the oldest first."""
        self._counts: Counter[str] = Counter()

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, entry: Entry, source: str) -> Entry | None:
        """Give an entry a place; return the entry that lost its place to it, which may be itself."""
        self._entries[entry] = source
        self._counts[source] += 1
        if len(self._entries) <= self.limit:
            return None
        unprotected = {origin: count for origin, count in self._counts.items() if not self._protected(origin, count)}
        counts = unprotected or self._counts
        most = max(counts.values())
        loser = next(other for other, origin in self._entries.items() if counts.get(origin) == most)
        self.remove(loser)
        return loser

    def remove(self, entry: Entry) -> None:
        """Free a place, if the entry has one."""
        source = self._entries.pop(entry, None)
        if source is not None:
            self._counts[source] -= 1
            if not self._counts[source]:
                del self._counts[source]

    def _protected(self, source: str, count: int) -> bool:
        return 4 * count <= self.limit and source in self._members


@dataclass(eq=False)
class _Incoming:
    """A connection without an identity."""

    sock: socket.socket
    address: str
    source: str
    path: Path = Path.DIRECT
    is_from_listener: bool = False
    is_tunnelled: bool = False
    timer: asyncio.TimerHandle | None = None
    task: asyncio.Task[None] | None = None
    handed_over: bool = field(default=False)
    """Somebody else owns the socket, and closes it."""


class Acceptor:
    """Accepts connections and counts every one that fails.

    Args:
        listener: a listening socket, which the acceptor closes.
        context: for the TLS handshake.
        factory: makes the protocol of a connection that came over this path.
        handshake_s: time limit for the first byte, and again for the TLS handshake.
        refusals: counts failures.
        buffer: bytes of the socket buffers; None for the system's choice.
        relay: serves and closes a connection that begins with `RELAY_BYTE`, called with its socket and source.
        stream: takes or closes one that begins with `STREAM_BYTE`, and raises OSError if its handshake fails.
    """

    def __init__(
        self,
        listener: socket.socket,
        context: ssl.SSLContext,
        factory: Callable[[Path], asyncio.BufferedProtocol],
        handshake_s: float,
        refusals: Refusals,
        buffer: int | None,
        relay: Callable[[socket.socket, str], Coroutine[Any, Any, None]],
        stream: Callable[[socket.socket], Coroutine[Any, Any, None]] | None = None,
    ) -> None:
        self._relay = relay
        self._stream = stream
        self._first_bytes = FIRST_BYTES if stream is None else (*FIRST_BYTES, STREAM_BYTE)
        self._context = context
        self._factory = factory
        self._handshake_s = handshake_s
        self._refusals = refusals
        self._buffer = buffer
        self._members = MemberSources()
        self._connects = FairRate(CONNECTS_PER_S, self._members)
        self._handshakes = FairRate(HANDSHAKES_PER_S, self._members)
        self._silent = FairPlaces[_Incoming](MAX_SILENT, self._members)
        self._shaking = FairPlaces[_Incoming](MAX_HANDSHAKES, self._members)
        self._open: set[_Incoming] = set()
        self._loop = asyncio.get_running_loop()
        self._listeners: list[socket.socket] = []
        self._retries: dict[socket.socket, asyncio.TimerHandle] = {}
        self.add(listener)

    def add(self, listener: socket.socket) -> None:
        """Accept from one more listening socket, within the same limits."""
        self._listeners.append(listener)
        self._watch(listener)

    def _watch(self, listener: socket.socket) -> None:
        # Not loop.sock_accept: cancelling it may drop a socket that was accepted in the same turn.
        self._loop.add_reader(listener, self._accept, listener)

    async def close(self) -> None:
        """Stop accepting, and end running handshakes."""
        for listener in self._listeners:
            self._loop.remove_reader(listener)
        for retry in self._retries.values():
            retry.cancel()
        tasks = [incoming.task for incoming in self._open if incoming.task is not None]
        for incoming in list(self._open):
            self._end(incoming)
        await asyncio.gather(*tasks, return_exceptions=True)
        for listener in self._listeners:
            listener.close()

    def _accept(self, listener: socket.socket) -> None:
        """Accept connections that wait."""
        for _ in range(MAX_ACCEPTED):
            try:
                sock, address = listener.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:  # out of file descriptors: retrying at once would only use the processor
                self._refusals.count("accept", f"cannot accept a connection: {error}")
                self._loop.remove_reader(listener)
                self._retries[listener] = self._loop.call_later(_RETRY_S, self._watch, listener)
                return
            self.take(sock, address[:2], is_from_listener=True)

    def take(self, sock: socket.socket, address: tuple[str, int], *, is_from_listener: bool = False) -> None:
        """Take a connection that has come from this host and port, to a listener or through a tunnel."""
        source = source_of(address[0])
        if self._connects.take(source, self._loop.time()):
            path = Path.DIRECT if is_from_listener else Path.RELAYED
            self._wait_for_bytes(
                _Incoming(
                    sock, join_address(*address), source, path, is_from_listener, is_tunnelled=not is_from_listener
                )
            )
        else:
            sock.close()
            self._refusals.count("too-many-handshakes", "an address opens too many connections", source)

    def adopt(self, sock: socket.socket, address: str, path: Path) -> None:
        """Treat a connection that was made here as one that was accepted: the other side begins to speak."""
        self._wait_for_bytes(_Incoming(sock, address, address, path))

    def _wait_for_bytes(self, incoming: _Incoming) -> None:
        incoming.sock.setblocking(False)
        self._open.add(incoming)
        incoming.timer = self._loop.call_later(self._handshake_s, self._refuse, incoming, "it sent nothing")
        self._loop.add_reader(incoming.sock, self._on_bytes, incoming)
        self._make_room(self._silent, incoming)

    def _make_room(self, places: FairPlaces[_Incoming], incoming: _Incoming) -> None:
        """Give a connection a place, which another one may lose."""
        loser = places.add(incoming, incoming.source)
        if loser is not None:
            detail = f"more than {places.limit} connections without an identity; one from {loser.source} was closed"
            self._refusals.count("too-many-handshakes", detail, loser.source)
            self._end(loser)

    def _on_bytes(self, incoming: _Incoming) -> None:
        """Peek at the first byte, and begin the handshake or the relaying, if the source is within its rate."""
        try:
            first = incoming.sock.recv(1, socket.MSG_PEEK)
        except BlockingIOError, InterruptedError:
            return
        except OSError as error:
            self._refuse(incoming, f"{type(error).__name__}: {error}")
            return
        if first not in self._first_bytes:
            self._refuse(incoming, "it does not speak TLS" if first else "it sent nothing")
        elif not self._handshakes.take(incoming.source, self._loop.time()):
            detail = f"{incoming.source} begins too many handshakes"
            self._refusals.count("too-many-handshakes", detail, incoming.source)
            self._end(incoming)
        else:
            self._stop_waiting(incoming)
            relays = first == RELAY_BYTE
            incoming.handed_over = relays
            work = self._relay(incoming.sock, incoming.source) if relays else self._handshake(incoming, first)
            incoming.task = self._loop.create_task(work)
            incoming.task.add_done_callback(lambda task: self._ended(incoming, task, relays=relays))
            if not relays:  # a relayed connection stays open
                self._make_room(self._shaking, incoming)

    def _refuse(self, incoming: _Incoming, why: str) -> None:
        self._refusals.count("tls-handshake", f"{incoming.address}: {why}", incoming.source)
        self._end(incoming)

    def _stop_waiting(self, incoming: _Incoming) -> None:
        if incoming.timer is not None:
            incoming.timer.cancel()
            incoming.timer = None
            self._loop.remove_reader(incoming.sock)
            self._silent.remove(incoming)

    def _end(self, incoming: _Incoming) -> None:
        """Forget a connection, and close its socket unless asyncio owns it."""
        if incoming not in self._open:
            return
        self._open.remove(incoming)
        self._stop_waiting(incoming)
        self._shaking.remove(incoming)
        if incoming.task is not None:
            incoming.task.cancel()
        if not incoming.handed_over:
            incoming.sock.close()

    def _ended(self, incoming: _Incoming, task: asyncio.Task[None], *, relays: bool) -> None:
        incoming.task = None  # its error refers to `incoming`; such a cycle would keep the buffers of TLS for minutes
        # A relay's task may be cancelled before it began, with its socket open. asyncio owns that of a TLS handshake.
        if relays and task.cancelled():
            incoming.sock.close()
        self._end(incoming)

    async def _handshake(self, incoming: _Incoming, first: bytes) -> None:
        with contextlib.suppress(OSError):  # the peer may have disconnected; the handshake then fails
            set_options(incoming.sock, self._buffer)
        incoming.handed_over = True
        try:
            if first == STREAM_BYTE and self._stream is not None:
                await self._stream(incoming.sock)
            else:
                await self._loop.connect_accepted_socket(
                    lambda: self._new_protocol(incoming),
                    incoming.sock,
                    ssl=self._context,
                    ssl_handshake_timeout=self._handshake_s,
                    ssl_shutdown_timeout=SHUTDOWN_S,
                )
        except OSError as error:
            detail = f"{incoming.address}: {type(error).__name__}: {error}"
            self._refusals.count("tls-handshake", detail, incoming.source)
        else:
            # An adopted connection's source is its own host and port, which is not worth remembering.
            if incoming.is_from_listener or incoming.is_tunnelled:
                self._members.add(incoming.source)

    def _new_protocol(self, incoming: _Incoming) -> asyncio.BufferedProtocol:
        protocol = self._factory(incoming.path)
        if isinstance(protocol, Connection):
            protocol.is_from_listener = incoming.is_from_listener
            protocol.is_tunnelled = incoming.is_tunnelled
        return protocol
