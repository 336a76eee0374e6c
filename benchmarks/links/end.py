"""One end of a transfer, as a process: Tessera's link, or plain TCP or blocking TLS as a control.

It imports nothing of the benchmarks, so that it also runs with the transport of another release.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import importlib
import itertools
import json
import os
import socket
import ssl
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import psutil

from actors.transport.connections.profile import PROFILES
from actors.transport.security import tls
from actors.transport.security.identity import Identity
from actors.transport.tcp import TcpTransport
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.schema import Lane, MessageRegistry
from actors.transport.wire.values import Array, Peer, TensorSpec

RUN_ID = "links"
PING_S = 0.05
TIMED_READS = 17
"""One of this many reads of a TLS record is timed. Timing all would slow the receiver."""
LONG_RECORD_BYTES = 64 << 10
"""`cryptography` keeps the lock for short records."""
SENDER = 0
RECEIVER = 1
REGISTRY = MessageRegistry()


@dataclass(frozen=True)
class Transfer:
    """What both ends do."""

    kind: str
    """`tessera`, `tcp` or `tls`."""
    warm_up_s: float
    seconds: float
    message_bytes: int = 16 << 20
    through: str = ""
    """`relay` or `forwarder`, on the receiver's machine; or `proxy`, on the sender's. Each listens at the next port."""
    min_streams: int = 0
    """Without these, the link takes as many streams as its rate needs on this machine."""


@REGISTRY.message(kind="bench.tensor", lane=Lane.BULK, tensors=1)
@dataclass(frozen=True)
class Tensor:
    """Fills the link."""


@REGISTRY.message(kind="bench.ping")
@dataclass(frozen=True)
class Ping:
    """A control message that the receiver returns, as it would answer a vote."""

    sent_at: float


class Meter:
    """Counts bytes, pings, and the processor time in which stream threads do not need the interpreter's lock."""

    def __init__(self) -> None:
        self.nbytes: Callable[[], int] = lambda: 0
        self.streams: Callable[[], int] = lambda: 0
        self.pings: list[float] = []
        self._unlocked_s: defaultdict[int, float] = defaultdict(float)
        self._began: dict[int, float] = {}
        """The threads that are in a timed call, and their processor time at its beginning."""

    def timed(self, call: Callable[..., Any], stands_for: int = 1) -> Callable[..., Any]:
        """Wrap a function that releases the lock for all its work. Each call counts this many times."""

        def wrapper(*arguments: Any) -> Any:
            thread = threading.get_ident()
            self._began[thread] = time.thread_time()
            try:
                return call(*arguments)
            finally:
                self._unlocked_s[thread] += stands_for * (time.thread_time() - self._began.pop(thread))

        return wrapper

    def measure(self, transfer: Transfer) -> dict[str, float]:
        """Wait for the first bytes and the warm-up, and return the figures of the time after that."""
        while not self.nbytes():
            time.sleep(0.01)
        time.sleep(transfer.warm_up_s)
        self.pings.clear()
        before = self._totals()
        threads_before = _thread_seconds()
        time.sleep(transfer.seconds)
        figures = {name: total - before[name] for name, total in self._totals().items()}
        threads = [seconds - threads_before.get(thread, 0.0) for thread, seconds in _thread_seconds().items()]
        slowest_ping_s = max(self.pings, default=transfer.seconds)
        figures["all_bytes"] = self.nbytes()
        return {**figures, "thread_s": max(threads), "ping_s": slowest_ping_s, "streams": self.streams()}

    def _totals(self) -> dict[str, float]:
        core_s = time.process_time()
        locked_s = core_s - sum(self._unlocked_s.copy().values())
        for thread, began in self._began.copy().items():  # a write can wait for long, with most of its work done
            locked_s -= time.clock_gettime(time.pthread_getcpuclockid(thread)) - began
        return {"bytes": self.nbytes(), "seconds": time.monotonic(), "core_s": core_s, "locked_s": locked_s}


def _thread_seconds() -> dict[int, float]:
    return {thread.id: thread.user_time + thread.system_time for thread in psutil.Process().threads()}


class LinkEnd:
    """Takes the events of a transport."""

    def __init__(self, identity: Identity, rank: int, meter: Meter, min_streams: int) -> None:
        profile = replace(PROFILES["wan"], min_streams=min_streams)
        self.transport = TcpTransport(identity, RUN_ID, REGISTRY, self, profile)
        self.is_up = asyncio.Event()
        self.pings: asyncio.Queue[object] = asyncio.Queue()
        self._rank = rank
        self._meter = meter

    def on_message(self, peer_id: str, message: object, tensors: tuple[Array, ...]) -> None:
        """Drop a tensor; return or time a ping."""
        if isinstance(message, Ping) and self._rank == SENDER:
            self._meter.pings.append(time.monotonic() - message.sent_at)
        elif isinstance(message, Ping):
            self.pings.put_nowait(message)

    def on_peer_up(self, peer_id: str) -> None:
        """Sending may begin."""
        self.is_up.set()

    def on_peer_down(self, peer_id: str, reason: str) -> None:
        """The other end has finished."""

    def admit(self, peer_id: str, message: object, specs: tuple[TensorSpec, ...]) -> str | None:
        """Accept all tensors."""
        return None

    def on_refused(self, reason: str, detail: str, source: str) -> None:
        """The transport logs it."""

    def on_slowed(self, peer_id: str) -> None:
        """The rate shows it."""


async def run_link(transfer: Transfer, folder: Path, hosts: list[str], port: int, rank: int, meter: Meter) -> None:
    """Send or receive over Tessera's link, until the process ends."""
    identities = [Identity.load_or_create(folder / str(index)) for index in (SENDER, RECEIVER)]
    peers = [Peer(one.peer_id, one.name, f"{host}:{port}") for one, host in zip(identities, hosts, strict=True)]
    if transfer.through:  # nobody can dial the sender, so the link has no other path
        peers[SENDER] = replace(peers[SENDER], address="")
    if transfer.through in ("relay", "forwarder"):
        peers[RECEIVER] = replace(peers[RECEIVER], address=f"{hosts[RECEIVER]}:{port + 1}")
    if transfer.through == "proxy" and rank == SENDER:
        importlib.import_module("actors.transport.connections.proxy").use_proxy(f"http://127.0.0.1:{port + 1}")
    other = peers[1 - rank].peer_id
    end = LinkEnd(identities[rank], rank, meter, transfer.min_streams)
    transport = end.transport
    await transport.listen(hosts[rank], port)
    transport.relayed.hidden = not peers[rank].address
    if transfer.through == "relay" and rank == RECEIVER:
        transport.listen_at_relay(peers[RECEIVER].address)
    transport.set_members({peer.peer_id: peer for peer in peers})
    await end.is_up.wait()
    meter.streams = lambda: getattr(transport.links()[0], "streams", 0)
    meter.nbytes = lambda: transport.links()[0].received_bytes if rank == RECEIVER else transport.links()[0].sent_bytes
    values = np.ones(transfer.message_bytes, np.uint8)

    async def send_tensors() -> None:
        while True:
            await transport.send(other, Tensor(), (values,), deadline=Deadline.never())

    async def send_pings() -> None:
        while True:
            await asyncio.sleep(PING_S)
            await transport.send(other, Ping(time.monotonic()), deadline=Deadline.never())

    if rank == SENDER:
        await asyncio.gather(send_tensors(), send_pings(), return_exceptions=True)
        return
    while True:
        await transport.send(other, await end.pings.get(), deadline=Deadline.never())


def _connect(transfer: Transfer, host: str, port: int) -> socket.socket:
    """Raises OSError."""
    if transfer.through != "proxy":
        return socket.create_connection((host, port))
    tunnel = http.client.HTTPConnection("127.0.0.1", port + 1)
    tunnel.set_tunnel(host, port)
    tunnel.connect()
    return tunnel.sock


def run_control(transfer: Transfer, folder: Path, hosts: list[str], port: int, rank: int, meter: Meter) -> None:
    """Send or receive over one blocking connection, until the process ends."""
    sock = None
    if rank == RECEIVER:
        sock = socket.create_server((hosts[RECEIVER], port)).accept()[0]
    while sock is None:
        try:
            sock = _connect(transfer, hosts[RECEIVER], port)
        except OSError:
            time.sleep(0.05)
    if transfer.kind == "tls":
        identity = Identity.load_or_create(folder / str(rank))
        context = tls.server_context(identity) if rank == RECEIVER else tls.client_context(identity)
        sock = context.wrap_socket(sock, server_side=rank == RECEIVER)
    buffer = memoryview(bytearray(1 << 20))
    total = 0
    meter.nbytes = lambda: total
    with contextlib.suppress(OSError):
        while count := (sock.recv_into(buffer) if rank == RECEIVER else sock.send(buffer)):
            total += count


def time_unlocked_calls(meter: Meter) -> None:
    """Only the calls in which streams encrypt, decrypt, write and read count as free of the lock. All else holds it."""
    try:
        records = importlib.import_module("actors.transport.streams.records")
    except ImportError:
        _time_tls_calls(meter)
        return
    new_cipher = records.AESGCM
    take_socket = records.RecordSocket.__init__

    def timed_if_long(call: Callable[..., int]) -> Callable[..., int]:
        timed = meter.timed(call)
        return lambda nonce, data, *others: (timed if len(data) >= LONG_RECORD_BYTES else call)(nonce, data, *others)

    def timed_cipher(key: bytes) -> SimpleNamespace:
        cipher = new_cipher(key)
        return SimpleNamespace(
            encrypt_into=timed_if_long(cipher.encrypt_into), decrypt_into=timed_if_long(cipher.decrypt_into)
        )

    class TimedSocket(socket.socket):
        sendall = meter.timed(socket.socket.sendall)
        recv_into = meter.timed(socket.socket.recv_into)

    def take_timed_socket(self: object, sock: socket.socket, *secrets: bytes) -> None:
        take_socket(self, TimedSocket(fileno=sock.detach()), *secrets)

    vars(records)["AESGCM"] = timed_cipher
    records.RecordSocket.__init__ = take_timed_socket


def _time_tls_calls(meter: Meter) -> None:
    """The streams of version 0.12 use `ssl` for everything."""
    ssl.SSLSocket.send = meter.timed(ssl.SSLSocket.send)  # type: ignore[method-assign]
    reads = itertools.count()
    timed_read = meter.timed(lambda sock, size, buffer: sock._sslobj.read(size, buffer), TIMED_READS)

    def read(sock: Any, size: int = 1024, buffer: Any = None) -> Any:
        if buffer is None:
            return sock._sslobj.read(size)
        return sock._sslobj.read(size, buffer) if next(reads) % TIMED_READS else timed_read(sock, size, buffer)

    ssl.SSLSocket.read = read  # type: ignore[method-assign, assignment]


def main() -> None:
    """Print the figures as one line of JSON, and end when the standard input does."""
    settings = json.loads(sys.argv[1])
    transfer = Transfer(**settings["transfer"])
    meter = Meter()
    arguments = (transfer, Path(settings["folder"]), settings["hosts"], settings["port"], settings["rank"], meter)
    if transfer.kind == "tessera":
        time_unlocked_calls(meter)
        threading.Thread(target=asyncio.run, args=(run_link(*arguments),), daemon=True).start()
    else:
        threading.Thread(target=run_control, args=arguments, daemon=True).start()
    sys.stdout.write(json.dumps(meter.measure(transfer)) + "\n")
    sys.stdout.flush()
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":
    main()
