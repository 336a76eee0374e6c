"""Opens, configures and inspects the TCP sockets of the transport.

`connect` reaches a peer by whichever *way* answers first: directly, at any of its addresses, or through a proxy
(`proxy.py`). `secure` adds TLS, and `dial` does both. The `_blocking` variants serve callers without an event loop. The
readers of Linux's `tcp_info` give the links a connection's round trip, rate and loss.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import operator
import socket
import ssl
import struct
import sys
import time
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, NamedTuple

import psutil
from aiohappyeyeballs import AddrInfoType, start_connection

from actors.transport.connections.address import is_loopback, join_address, split_address
from actors.transport.connections.connection import SHUTDOWN_S
from actors.transport.connections.proxy import PeerNotReachedError, ProxiedSocket, Proxy, ProxyError, own_ways, ways_to
from actors.transport.security import tls

logger = logging.getLogger("tessera.transport")

HEAD_START_S = 0.25
"""After this time without an answer, the next address is tried as well (Happy Eyeballs, RFC 8305)."""
WAY_HEAD_START_S = 0.9
"""The same between the direct way and a proxy. It is above the round trip of a satellite link, since a proxy that is
meant for the web may accept a connection and then break it."""
PROXY_FIRST_S = 60.0
"""If only a proxy has reached a host, it is tried first for this long. Then the direct way gets another chance."""
_ANYWHERE = {"IPv4": "192.0.2.1", "IPv6": "2001:db8::1"}
"""Addresses for documentation, which no machine has (RFC 5737, RFC 3849)."""
BACKLOG = 4096
"""Connections that the system keeps until they are accepted; Linux allows at most 4096."""
_UNACKED_TIMEOUT_MS = 20_000
"""A connection breaks if sent bytes are not acknowledged within this time. Pings watch only the control lane; this
finds a bulk connection that a router has dropped, which the kernel would otherwise retry for a quarter of an hour."""
_KEEPALIVE_S = 50
"""Time between two empty packets of a connection without others. Routers forget connections after some minutes; pings
keep only the control lane alive."""

# Offsets of tcpi_total_retrans and tcpi_segs_out in the tcp_info of Linux.
_REPEATED_AT = 100
_SEGMENTS_AT = 136
# Those of tcpi_bytes_acked, tcpi_min_rtt and tcpi_delivery_rate.
_ACKED_AT = 120
_MIN_RTT_AT = 148
_DELIVERY_RATE_AT = 160
_SENDING = struct.Struct("=144xI28xQ16xQQ")
"""Its tcpi_notsent_bytes, tcpi_rwnd_limited, tcpi_bytes_sent and tcpi_bytes_retrans, from Linux 4.19 on."""

_proxied: dict[str, tuple[Proxy | None, float]] = {}
"""Host -> the proxy that has reached it last, and the end of its `PROXY_FIRST_S`."""
_warned: set[str] = set()
"""The faults of proxies that this process has logged."""
_MAX_REMEMBERED = 256

_Attempt = Callable[[], Coroutine[None, None, socket.socket]]


async def open_listener(host: str, port: int, buffer: int | None) -> socket.socket:
    """Return a listening socket. Raises OSError."""
    infos = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    family, kind, proto, _, address = infos[0]
    listener = socket.socket(family, kind, proto)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        set_options(listener, buffer)
        listener.setblocking(False)
        listener.bind(address)
        listener.listen(BACKLOG)
    except OSError:
        listener.close()
        raise
    return listener


async def dial[AnyProtocol: asyncio.BufferedProtocol](
    address: str,
    context: ssl.SSLContext,
    factory: Callable[[], AnyProtocol],
    handshake_s: float,
    buffer: int | None,
    fallbacks: Sequence[str] = (),
) -> AnyProtocol:
    """Connect and do the TLS handshake. Raises OSError (also for TLS errors and timeouts) or ValueError."""
    async with asyncio.timeout(handshake_s):
        sock = await connect(address, buffer, fallbacks=fallbacks)
    return await secure(sock, context, factory, handshake_s)


async def connect(
    address: str, buffer: int | None, *, shared: bool = False, fallbacks: Sequence[str] = ()
) -> socket.socket:
    """Return a connected socket, which may lead through a proxy. Raises OSError or ValueError.

    shared: other sockets may use its local port, too (`share_port`).
    fallbacks: other addresses of the same peer, which are tried if `address` fails or is silent. The error is a
        ConnectionRefusedError only if all of them refuse.
    """
    errors: list[OSError] = []
    try:
        return await _connect([address, *fallbacks], buffer, errors, shared=shared)
    except BaseException:  # also when the caller's time is up, while the direct way is still silent
        _warn_of_proxy(errors)
        raise


async def connect_within(address: str, timeout_s: float) -> socket.socket:
    """Do what `connect` does, for a caller that tells the user of a failure. A proxy's error wins over a timeout."""
    errors: list[OSError] = []
    try:
        async with asyncio.timeout(timeout_s):
            return await _connect([address], None, errors, shared=False)
    except TimeoutError as error:
        raise _failure([*errors, error]) from None


def connect_blocking(host: str, port: int, timeout_s: float) -> socket.socket:
    """Do what `connect` does in a thread without an event loop. The socket keeps the timeout. Raises OSError."""
    if not ways_to(host, port).proxies:
        return socket.create_connection((host, port), timeout_s)
    loop = asyncio.new_event_loop()  # `asyncio.run` would wait for a name server that does not answer
    try:
        sock = loop.run_until_complete(connect_within(join_address(host, port), timeout_s))
    finally:
        for task in (unfinished := asyncio.all_tasks(loop)):
            task.cancel()
        if unfinished:
            loop.run_until_complete(asyncio.wait(unfinished))
        loop.close()
    sock.settimeout(timeout_s)
    return sock


def dial_blocking(context: ssl.SSLContext, host: str, port: int, timeout_s: float) -> ssl.SSLSocket:
    """Return a blocking TLS connection, which may lead through a proxy. Raises OSError."""
    if not ways_to(host, port).proxies:
        return tls.dial(context, host, port, timeout_s)
    with connect_blocking(host, port, timeout_s) as plain:
        return context.wrap_socket(plain)


async def _connect(
    addresses: Sequence[str], buffer: int | None, errors: list[OSError], *, shared: bool
) -> socket.socket:
    """Race the direct way against the proxies, and remember a proxy that wins. Failures are added to `errors`.

    The direct way normally starts first. For `PROXY_FIRST_S` after a proxy has won for this host, the proxies do.
    """
    direct: list[str] = []
    attempts: list[_Attempt] = []
    for address in addresses:
        ways = ways_to(*split_address(address))
        if ways.is_direct:
            direct.append(address)
        attempts += [partial(_connect_through, proxy, address, buffer, shared=shared) for proxy in ways.proxies]
    if not attempts:
        return await _connect_directly(direct, buffer, shared=shared)
    host = split_address(addresses[0])[0]
    is_proxy_first = time.monotonic() < _proxied.get(host, (None, 0.0))[1]
    if direct:
        place = len(attempts) if is_proxy_first else 0
        attempts.insert(place, partial(_connect_directly, direct, buffer, shared=shared))
    if (sock := await _first_connection(attempts, WAY_HEAD_START_S, errors)) is None:
        raise _failure(errors)
    if not isinstance(sock, ProxiedSocket):
        _proxied.pop(host, None)
    elif not is_proxy_first:
        if len(_proxied) >= _MAX_REMEMBERED:
            _proxied.clear()
        _proxied[host] = sock.proxy, time.monotonic() + PROXY_FIRST_S
    return sock


def last_way(address: str) -> str:
    """Return the end of a sentence that says how this process has last reached an address; empty without a proxy."""
    host, port = split_address(address)
    if not ways_to(host, port).proxies:
        return ", directly" if own_ways().proxies else ""
    proxy, _ = _proxied.get(host, (None, 0.0))
    return f", through the proxy {proxy}" if proxy else ", directly"


def _failure(errors: Sequence[OSError]) -> OSError:
    """Return one error for the failures of all ways.

    It is a ConnectionRefusedError if the direct connection was refused, or if every proxy reports a refusal. Callers
    conclude from that class that the peer's process has ended.
    """
    of_proxies = [error for error in errors if isinstance(error, ProxyError)]
    of_direct = next((error for error in errors if not isinstance(error, ProxyError)), None)
    if not of_proxies:
        return errors[0]
    if isinstance(of_direct, ConnectionRefusedError):
        return _RefusedDirectlyError(f"a direct connection is refused, and {of_proxies[0]}")
    if all(isinstance(error, ConnectionRefusedError) for error in of_proxies):
        return of_proxies[0]
    return ProxyError(str(of_proxies[0]))


class _RefusedDirectlyError(ProxyError, ConnectionRefusedError):
    """The machine or a firewall has refused the direct connection, and no proxy has connected either."""


def _warn_of_proxy(errors: Sequence[OSError]) -> None:
    """Log each fault of a proxy once. A peer that is away is not the proxy's fault."""
    for error in errors:
        is_fault = isinstance(error, ProxyError) and not isinstance(error, PeerNotReachedError)
        if is_fault and str(error) not in _warned and len(_warned) < _MAX_REMEMBERED:
            _warned.add(str(error))
            logger.warning("A peer was not reached, and %s.", error)


async def _connect_through(proxy: Proxy, address: str, buffer: int | None, *, shared: bool) -> socket.socket:
    sock = await proxy.connect(*split_address(address))
    try:
        set_options(sock, buffer)
        if shared:  # two machines behind one proxy can still connect to each other directly
            _allow_sharing(sock)
    except OSError:
        sock.close()
        raise
    return sock


async def _connect_directly(addresses: Sequence[str], buffer: int | None, *, shared: bool) -> socket.socket:
    infos: list[AddrInfoType] = []
    lookup_errors: list[OSError] = []
    for address in addresses:
        try:
            infos += await asyncio.get_running_loop().getaddrinfo(*split_address(address), type=socket.SOCK_STREAM)
        except socket.gaierror as error:
            lookup_errors.append(error)
    if not infos:
        raise lookup_errors[0]
    factory = partial(_new_socket, buffer=buffer, shared=shared)
    delay = HEAD_START_S if len(infos) > 1 else None
    return await start_connection(infos, happy_eyeballs_delay=delay, socket_factory=factory)


async def secure[AnyProtocol: asyncio.BufferedProtocol](
    sock: socket.socket, context: ssl.SSLContext, factory: Callable[[], AnyProtocol], handshake_s: float
) -> AnyProtocol:
    """Do the TLS handshake of the side that has connected. Raises OSError."""
    # From here on asyncio owns the socket and closes it, also after a failure. If it were closed here, another socket
    # could get its file descriptor while asyncio still watches it.
    _, protocol = await asyncio.get_running_loop().create_connection(
        factory,
        sock=sock,
        ssl=context,
        server_hostname="",
        ssl_handshake_timeout=handshake_s,
        ssl_shutdown_timeout=SHUTDOWN_S,
    )
    return protocol


def _new_socket(info: AddrInfoType, buffer: int | None, *, shared: bool) -> socket.socket:
    sock = socket.socket(*info[:3])
    try:
        set_options(sock, buffer)
        if shared:
            share_port(sock, ("", 0))
    except OSError:
        sock.close()
        raise
    return sock


def source_address(host: str) -> str | None:
    """Return the address from which this machine reaches a host; None without a route. Nothing is sent to the host."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with contextlib.suppress(OSError, ValueError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((host, 9))  # any port will do: connecting a UDP socket only chooses the route
        return str(probe.getsockname()[0])
    return None


def own_addresses() -> dict[str, str]:
    """Return the address from which this machine reaches the internet, for IPv4 and IPv6 if it has them."""
    return {name: address for name, host in _ANYWHERE.items() if (address := source_address(host))}


def lan_host() -> str | None:
    """Return this machine's IPv4 address in its network, also without a router; None if it has none. Sends nothing."""
    if routed := source_address(_ANYWHERE["IPv4"]):
        return routed
    up = {name for name, state in psutil.net_if_stats().items() if state.isup}
    addresses = (
        address for name, of_interface in psutil.net_if_addrs().items() if name in up for address in of_interface
    )
    hosts = (address.address for address in addresses if address.family == socket.AF_INET)
    return next((host for host in hosts if not is_loopback(host)), None)


def share_port(sock: socket.socket, local: tuple[str, int]) -> None:
    """Bind a socket to an address that other sockets of this process use, too; all of them have to be bound so."""
    _allow_sharing(sock)
    sock.bind(local)


def _allow_sharing(sock: socket.socket) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if hasattr(socket, "SO_REUSEPORT"):  # a port on which another one listens
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)


def address_of(name: tuple[Any, ...]) -> str:
    """Return `host:port` of what `getsockname` or `getpeername` return."""
    host = str(name[0]).removeprefix("::ffff:") if "." in str(name[0]) else str(name[0])
    return join_address(host, name[1])


def _tcp_info(sock: socket.socket | None, size: int) -> bytes | None:
    """Return this many bytes of a connection's tcp_info; None if the system does not have them."""
    if sys.platform != "linux" or sock is None:
        return None
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, size)
    except OSError:  # it has just closed
        return None
    return info if len(info) == size else None  # an old kernel has fewer


class SendState(NamedTuple):
    """What the kernel has done with the bytes that were written to a connection."""

    unsent_bytes: int
    sent_bytes: int
    """The total, without repeats."""
    receiver_limited_us: int
    """The total time in which the receiver had no room for more."""

    def plus(self, other: SendState | None) -> SendState:
        """Return the totals of both connections."""
        if other is None:
            return self
        return SendState(*map(operator.add, self, other, strict=True))


def send_state(sock: socket.socket | None) -> SendState | None:
    """Return the state of a connection; None if the system does not say it."""
    if (info := _tcp_info(sock, _SENDING.size)) is None:
        return None
    unsent, receiver_limited_us, sent, repeated = _SENDING.unpack(info)
    return SendState(unsent, sent - repeated, receiver_limited_us)


def shortest_round_trip_s(sock: socket.socket | None) -> float:
    """Return the shortest recent round trip of a connection; 0 if the system does not say it."""
    if (info := _tcp_info(sock, _MIN_RTT_AT + 4)) is None:
        return 0.0
    (microseconds,) = struct.unpack_from("i", info, _MIN_RTT_AT)  # -1 before the first measurement
    return max(0.0, float(microseconds) / 1e6)


def delivery_rate(sock: socket.socket | None) -> float:
    """Return the bytes per second that have arrived in about the last round trip; 0 if the system does not say it."""
    if (info := _tcp_info(sock, _DELIVERY_RATE_AT + 8)) is None:
        return 0.0
    return float(struct.unpack_from("Q", info, _DELIVERY_RATE_AT)[0])


def acked_bytes(sock: socket.socket) -> int | None:
    """Return how many of the bytes that were written have arrived; None if the system does not say it."""
    if (info := _tcp_info(sock, _ACKED_AT + 8)) is None:
        return None
    return int(struct.unpack_from("Q", info, _ACKED_AT)[0])


def loss_of(sock: socket.socket | None) -> float | None:
    """Return the share of packets that were sent again; None if the system does not say it."""
    if (info := _tcp_info(sock, _SEGMENTS_AT + 4)) is None:
        return None
    (retransmitted,) = struct.unpack_from("I", info, _REPEATED_AT)
    (sent,) = struct.unpack_from("I", info, _SEGMENTS_AT)
    return float(retransmitted / sent) if sent else None


def open_window(sock: socket.socket | None, nbytes: int) -> None:
    """Let a connection's receive buffer begin with this size. It still grows by itself, unlike with `SO_RCVBUF`.

    Linux enlarges the buffer until it can hold the low-water mark, and keeps that size. From the default of 128 KB, a
    window needs many round trips to grow, during which BBR takes it for the line's limit. With large packets, it can
    stay at one packet for good.
    """
    if sock is None or sys.platform != "linux":
        return
    with contextlib.suppress(OSError):  # the connection may have ended
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, nbytes)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)


def set_options(sock: socket.socket, buffer: int | None) -> None:
    """Set what all connections share. `buffer`: bytes of the socket buffers; None for the system's choice."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if hasattr(socket, "TCP_KEEPIDLE"):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _KEEPALIVE_S)
    if hasattr(socket, "TCP_CONGESTION"):
        with contextlib.suppress(OSError):  # not every kernel has it, or allows it
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _UNACKED_TIMEOUT_MS)
    if buffer is not None:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, buffer)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer)


async def _first_connection(
    attempts: Sequence[_Attempt], head_start_s: float, errors: list[OSError]
) -> socket.socket | None:
    """Try several ways to a peer, each a little later, and return the first connection; None if all fail.

    Args:
        attempts: in the order in which they begin. Each raises OSError if it fails.
        head_start_s: the next one begins after this time, or when one has failed.
        errors: gets the errors as they come, so that a caller that is cancelled knows them, too.
    """
    waiting = list(attempts)
    running: list[asyncio.Task[socket.socket]] = []
    try:
        while waiting or running:
            if waiting:
                running.append(asyncio.create_task(waiting.pop(0)()))
            await asyncio.wait(running, timeout=head_start_s if waiting else None, return_when=asyncio.FIRST_COMPLETED)
            for task in [task for task in running if task.done()]:
                running.remove(task)
                try:
                    return task.result()
                except OSError as error:
                    errors.append(error)
        return None
    finally:
        for task in running:
            task.cancel()
            task.add_done_callback(_close_unused)


def _close_unused(task: asyncio.Task[socket.socket]) -> None:
    if not task.cancelled() and task.exception() is None:
        task.result().close()
