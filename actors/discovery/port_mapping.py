"""Asks the home router to forward a TCP port to this machine, by PCP (RFC 6887), NAT-PMP (RFC 6886) or UPnP IGD.

A mapping has a lease, so it also ends when this process is killed. All calls block.
"""

from __future__ import annotations

import contextlib
import secrets
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from actors.transport.connections.sockets import source_address

LEASE_S = 1200
RENEW_S = 120.0
"""A router that has restarted has the mapping again after this time."""
NAT_PMP_PORT = 5351
NAT_PMP_WAITS_S = (0.25, 0.5, 1.0)
UPNP_DISCOVERY_MS = 1500
_MAP_TCP, _ANSWER = 2, 128
_PCP_VERSION, _PCP_MAP = 2, 1
_PCP_NONCE = secrets.token_bytes(12)
"""A router renews and ends a mapping only with the nonce that has made it."""

Mapper = Callable[[int, int], int]
"""(Port of this machine, seconds of the lease; 0 ends it) -> port outside the router. Raises OSError."""


def map_by_pcp(port: int, lease_s: int) -> int:
    """A `Mapper`. The libraries for this one request are not maintained."""
    own, any_outside = (
        socket.inet_pton(socket.AF_INET6, f"::ffff:{host}") for host in (source_address(_gateway()), "0.0.0.0")
    )
    mapping = struct.pack("!12sB3xH", _PCP_NONCE, socket.IPPROTO_TCP, port)
    head = struct.pack("!BB2xI16s", _PCP_VERSION, _PCP_MAP, lease_s, own)
    request = head + mapping + struct.pack("!H16s", port if lease_s else 0, any_outside)
    operation, result, mapped, outside = _ask_router(request, "!xBxB20x18sH")
    if (operation, result, mapped) != (_ANSWER + _PCP_MAP, 0, mapping):
        raise OSError(f"the router refuses, with result {result}")
    return int(outside)


def map_by_nat_pmp(port: int, lease_s: int) -> int:
    """A `Mapper`, by the predecessor of PCP."""
    request = struct.pack("!xB2xHHI", _MAP_TCP, port, port if lease_s else 0, lease_s)
    operation, result, inside, outside = _ask_router(request, "!xBH4xHH")
    if (operation, result, inside) != (_ANSWER + _MAP_TCP, 0, port):
        raise OSError(f"the router refuses, with result {result}")
    return int(outside)


def _ask_router(request: bytes, answer_format: str) -> tuple[Any, ...]:
    """Return the first fields of the router's answer. Raises OSError."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect((_gateway(), NAT_PMP_PORT))
        for wait_s in NAT_PMP_WAITS_S:
            sock.settimeout(wait_s)
            sock.send(request)
            try:
                return struct.unpack_from(answer_format, sock.recv(struct.calcsize(answer_format)))
            except TimeoutError:
                continue
            except struct.error:
                raise OSError("the router speaks another protocol") from None
    raise OSError("the router does not answer")


def _gateway() -> str:
    """Return the default IPv4 gateway. Raises OSError, also on other systems than Linux."""
    for line in Path("/proc/net/route").read_text().splitlines()[1:]:
        _, destination, gateway, *_ = line.split()
        if int(destination, 16) == 0 and int(gateway, 16):
            return socket.inet_ntoa(struct.pack("=I", int(gateway, 16)))
    raise OSError("this machine has no default gateway")


def map_by_upnp(port: int, lease_s: int) -> int:
    """A `Mapper`."""
    import miniupnpc

    router = miniupnpc.UPnP(discoverdelay=UPNP_DISCOVERY_MS)
    try:
        router.discover()
        router.selectigd()
    except Exception:  # the library has no class of errors
        raise OSError("no router answers") from None
    try:
        if lease_s:
            router.addportmapping(port, "TCP", router.lanaddr, port, "Tessera", "", lease_s)
        else:
            router.deleteportmapping(port, "TCP")
    except Exception as error:
        raise OSError(f"the router refuses: {error}") from None
    return port


MAPPERS: dict[str, Mapper] = {"PCP": map_by_pcp, "NAT-PMP": map_by_nat_pmp, "UPnP": map_by_upnp}


@contextlib.contextmanager
def mapped_port(port: int) -> Iterator[int]:
    """Keep a port forwarded during a with block, and yield its number outside. Raises OSError, with all reasons."""
    mapper, outside = _map(port)
    ended = threading.Event()

    def renew() -> None:
        while not ended.wait(RENEW_S):
            with contextlib.suppress(OSError):  # meanwhile, others reach this machine through a relay
                mapper(port, LEASE_S)

    threading.Thread(target=renew, name="port-mapping", daemon=True).start()
    try:
        yield outside
    finally:
        ended.set()
        with contextlib.suppress(OSError):  # its lease ends it
            mapper(port, 0)


def _map(port: int) -> tuple[Mapper, int]:
    reasons = []
    for name, mapper in MAPPERS.items():
        try:
            return mapper, mapper(port, LEASE_S)
        except OSError as error:
            reasons.append(f"{name}: {error.strerror or error}")
    raise OSError("; ".join(reasons))
