"""Measures the network path (the *line*) to a participant: the bandwidth in each direction, and the round trip.

`tessera doctor` prints the result for the participants file of `tessera plan`. Like a link, each direction begins with
one connection. If its TCP window or its thread may be the bottleneck, it is measured again with several.
"""

from __future__ import annotations

import contextlib
import secrets
import socket
import ssl
import time
from collections.abc import Iterator
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from dataclasses import dataclass

from actors.transport.connections.acceptor import STREAM_BYTE
from actors.transport.connections.address import split_address
from actors.transport.connections.messages import LINK_MESSAGES, LineHello, Refusal, Tunnelled
from actors.transport.connections.proxy import ProxiedSocket
from actors.transport.connections.sockets import acked_bytes, connect_blocking, set_options, shortest_round_trip_s
from actors.transport.line_tests import TEST_BYTES, move_filler
from actors.transport.security.tls import client_context
from actors.transport.stream_opener import MAX_HELLO_BYTES
from actors.transport.streams.limits import MAX_RELAYED_STREAMS, MAX_STREAMS
from actors.transport.streams.records import RecordSocket, new_secret
from actors.transport.streams.stream import end_at_once
from actors.transport.streams.stream_count import FULL_WINDOW_BYTES, THREAD_BYTES_PER_S
from actors.transport.wire.errors import WireError
from actors.transport.wire.frame import PREFIX, build, read_header, read_prefix
from orchestrator.run.doctor.finding import Finding, Level, good
from orchestrator.run.doctor.greeting import TIMEOUT_S, Greeter, read_exactly

# A transfer takes this many round trips, within these seconds. Its first half, with TCP's slow start, does not count.
ROUND_TRIPS = 30
MIN_TRANSFER_S = 2.0
MAX_TRANSFER_S = 6.0
BYTES_OF_ONE = TEST_BYTES // 16
BYTES_OF_SEVERAL = TEST_BYTES * 5 // 16
"""A transfer over one or over several connections ends early at these sizes. Both directions together then take 3/4 of
`TEST_BYTES`, which leaves room for the bytes under way."""
THREADS = 8
"""The number of connections where one thread is the bottleneck: on a fast line with a short round trip."""
SAMPLE_S = 0.02


class LineRefusedError(ConnectionError):
    """The participant allows no measurement. The message says why."""


@dataclass(frozen=True)
class Line:
    """A measurement. In each direction, the slower of the two ends' connections sets the bandwidth."""

    up_mbps: float
    down_mbps: float
    round_trip_ms: float


class _Transfer:
    """One connection that moves filler until it is ended."""

    def __init__(self, records: RecordSocket, *, sends: bool) -> None:
        self._records = records
        self._sends = sends
        self._moved = 0

    def arrived_bytes(self) -> int:
        """Return the bytes that have arrived: for an upload those acknowledged, or those sent if that is unknown."""
        acked = acked_bytes(self._records.sock) if self._sends else None
        return self._moved if acked is None else acked

    def run(self) -> None:
        """Move filler until the connection ends, which raises OSError."""
        for nbytes in move_filler(self._records, sends=self._sends):
            self._moved += nbytes


class LineMeter:
    """One measurement against the participant at `host:port`."""

    def __init__(self, greeter: Greeter, address: str) -> None:
        self._context = client_context(greeter.identity)
        self._run_id = greeter.run_id
        self._address = split_address(address)
        self._token = secrets.token_hex(8)
        self._round_trip_s = TIMEOUT_S
        self._is_proxied = False
        self._is_tunnelled = False

    def measure(self) -> Line:
        """Measure both directions, which takes 4 to 30 s. Raises OSError or WireError."""
        up = self._direction(sends=True)
        down = self._direction(sends=False)
        return Line(up * 8e-6, down * 8e-6, 1000 * self._round_trip_s)

    def _direction(self, *, sends: bool) -> float:
        """Return the bytes per second of one direction, with several connections if one may be the bottleneck."""
        rate = self._rate(1, BYTES_OF_ONE, sends=sends)
        if rate * self._round_trip_s > FULL_WINDOW_BYTES:
            streams = MAX_RELAYED_STREAMS if self._is_tunnelled else MAX_STREAMS
            return max(rate, self._rate(streams, BYTES_OF_SEVERAL, sends=sends))
        if rate > THREAD_BYTES_PER_S:
            return max(rate, self._rate(THREADS, BYTES_OF_SEVERAL, sends=sends))
        return rate

    def _rate(self, connections: int, most_bytes: int, *, sends: bool) -> float:
        """Return the bytes per second of several connections together."""
        with contextlib.ExitStack() as sockets, ThreadPoolExecutor(connections) as pool:
            dials = [pool.submit(self._connect, sends=sends) for _ in range(connections)]
            socks = [sockets.enter_context(dial.result().sock) for dial in dials if dial.exception() is None]
            transfers = [_Transfer(dial.result(), sends=sends) for dial in dials]
            runs = [pool.submit(transfer.run) for transfer in transfers]
            seconds = min(MAX_TRANSFER_S, max(MIN_TRANSFER_S, ROUND_TRIPS * self._round_trip_s))
            samples = [(time.monotonic(), 0)]
            try:
                while samples[-1][0] < samples[0][0] + seconds and samples[-1][1] < most_bytes:
                    for ended in wait(runs, SAMPLE_S, FIRST_EXCEPTION).done:
                        ended.result()
                    samples.append((time.monotonic(), sum(transfer.arrived_bytes() for transfer in transfers)))
                self._round_trip_s = min(self._round_trip_s, self._kernels_round_trip_s(socks[0]) or TIMEOUT_S)
            finally:
                for sock in socks:
                    end_at_once(sock)
        began, bytes_before = samples[(len(samples) - 1) // 2]
        ended_at, bytes_after = samples[-1]
        return (bytes_after - bytes_before) / (ended_at - began)

    def _kernels_round_trip_s(self, sock: socket.socket) -> float:
        """Return the kernel's shortest round trip; 0 if unknown, as when the connection ends at a proxy or a relay."""
        return 0.0 if self._is_proxied or self._is_tunnelled else shortest_round_trip_s(sock)

    def _connect(self, *, sends: bool) -> RecordSocket:
        """Open a connection for the measurement, exchange hellos, and update the round trip."""
        with contextlib.ExitStack() as stack:
            plain = stack.enter_context(connect_blocking(*self._address, TIMEOUT_S))
            self._is_proxied = isinstance(plain, ProxiedSocket)
            set_options(plain, None)
            plain.sendall(STREAM_BYTE)
            sock = stack.enter_context(self._context.wrap_socket(plain))
            began = time.monotonic()
            hello = LineHello(self._run_id, self._token, sends, new_secret())
            sock.sendall(build(LINK_MESSAGES, hello).buffers[0])
            answer = _read_answer(sock)
            if isinstance(answer, Tunnelled):
                self._is_tunnelled = True
                answer = _read_answer(sock)
            if isinstance(answer, Refusal):
                raise LineRefusedError(answer.detail)
            if not isinstance(answer, LineHello):
                raise WireError("no-hello", f"{type(answer).__name__} arrived instead of a hello")
            # The answer's time includes the participant's work, so the kernel's figure is the better one.
            round_trip_s = self._kernels_round_trip_s(sock) or time.monotonic() - began
            self._round_trip_s = min(self._round_trip_s, round_trip_s)
            sock.setblocking(True)
            return RecordSocket.after_hellos(sock, hello.secret, answer.secret)


def _read_answer(sock: ssl.SSLSocket) -> object:
    prefix = read_prefix(read_exactly(sock, PREFIX.size))
    return read_header(LINK_MESSAGES, prefix, read_exactly(sock, min(prefix.header, MAX_HELLO_BYTES)))[1]


def check_line(greeter: Greeter | None, address: str) -> Iterator[Finding]:
    """Measure the line to a participant that answers, and say what belongs into a participants file.

    greeter: None if this machine has no certificate of the participant's run.
    """
    about = f"link to {address}"
    if greeter is None:
        yield good(about, "it is measured if you add a ticket of the run, or mesh.invitation_dir and mesh.participants")
        return
    try:
        line = LineMeter(greeter, address).measure()
    except LineRefusedError as error:
        text = f"the participant allows no measurement: {error}"
        yield Finding(about, Level.WARNING, text, "Try again later, or measure against another participant")
    except OSError, WireError:
        remedy = "Name the port of a participant of this run, or of its relay, that has the same version of Tessera"
        yield Finding(about, Level.WARNING, "the measurement was cut off", remedy)
    else:
        up, down, round_trip = (rounded(value) for value in (line.up_mbps, line.down_mbps, line.round_trip_ms))
        entry = f"up_mbps: {up}, down_mbps: {down}, round_trip_ms: {round_trip}"
        text = f"{up} Mbit/s up, {down} Mbit/s down, and a round trip of {round_trip} ms"
        yield good(about, f"{text}. For the participants file of `tessera plan`: {{{entry}}}")


def rounded(value: float) -> str:
    """Return three digits, but never 0, which a participants file takes for unlimited."""
    return f"{max(0.01, float(f'{value:.3g}')):g}"
