"""Asks the home router to forward a TCP port to this machine, by PCP (RFC 6887), NAT-PMP (RFC 6886) or UPnP IGD.

A mapping has a lease, so it also ends when this process is killed; but some UPnP routers have only permanent ones.
All calls block.
"""

from __future__ import annotations

import contextlib
import logging
import re
import secrets
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from actors.transport.connections.sockets import source_address

log = logging.getLogger("tessera.discovery")
LEASE_S = 1200
RENEW_S = 120.0
"""A router that has restarted has the mapping again after this time."""
MIN_RENEW_S = 1.0
NAT_PMP_PORT = 5351
NAT_PMP_WAITS_S = (0.25, 0.5, 1.0)
UPNP_DISCOVERY_MS = 1500
_MAP_TCP = 2
_ANSWER = 128
_PCP_VERSION = 2
_PCP_MAP = 1
_PCP_NONCE = secrets.token_bytes(12)
"""A router renews and ends a mapping only with the nonce that has made it."""
_ONLY_PERMANENT = "OnlyPermanentLeasesSupported"
"""What miniupnpc says for UPnP's error 725."""


class OutsidePort(int):
    """The port that a router has given."""

    lease_s: int
    """How long the router keeps the port, which may be less than was asked for; 0 for ever."""

    def __new__(cls, port: int, lease_s: int) -> OutsidePort:
        given = super().__new__(cls, port)
        given.lease_s = lease_s
        return given


Mapper = Callable[[int, int, int], OutsidePort]
"""(Port of this machine, seconds of the lease, port wanted outside) -> the mapping. A lease of 0 ends it. The wanted
port is a wish; 0 is the same as inside. Raises OSError."""


def map_by_pcp(port: int, lease_s: int, wanted: int = 0) -> OutsidePort:
    """A `Mapper`. The libraries for this one request are not maintained."""
    own, any_outside = (
        socket.inet_pton(socket.AF_INET6, f"::ffff:{host}") for host in (source_address(_gateway()), "0.0.0.0")
    )
    mapping = struct.pack("!12sB3xH", _PCP_NONCE, socket.IPPROTO_TCP, port)
    head = struct.pack("!BB2xI16s", _PCP_VERSION, _PCP_MAP, lease_s, own)
    request = head + mapping + struct.pack("!H16s", (wanted or port) if lease_s else 0, any_outside)
    operation, result, given_s, mapped, outside = _ask_router(request, "!xBxBI16x18sH")
    if (operation, result, mapped) != (_ANSWER + _PCP_MAP, 0, mapping):
        raise OSError(f"the router refuses, with result {result}")
    return OutsidePort(outside, given_s)


def map_by_nat_pmp(port: int, lease_s: int, wanted: int = 0) -> OutsidePort:
    """A `Mapper`, by the predecessor of PCP."""
    request = struct.pack("!xB2xHHI", _MAP_TCP, port, (wanted or port) if lease_s else 0, lease_s)
    operation, result, inside, outside, given_s = _ask_router(request, "!xBH4xHHI")
    if (operation, result, inside) != (_ANSWER + _MAP_TCP, 0, port):
        raise OSError(f"the router refuses, with result {result}")
    return OutsidePort(outside, given_s)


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
    """Return the default IPv4 gateway. Raises OSError."""
    if sys.platform == "darwin":
        with contextlib.suppress(subprocess.SubprocessError):
            route = subprocess.check_output(["route", "-n", "get", "default"], text=True, timeout=60)
            if found := re.search(r"gateway: ([\d.]+)$", route, re.MULTILINE):
                return found[1]
        raise OSError("this machine has no default gateway")
    for line in Path("/proc/net/route").read_text().splitlines()[1:]:
        _, destination, gateway, *_ = line.split()
        if int(destination, 16) == 0 and int(gateway, 16):
            return socket.inet_ntoa(struct.pack("=I", int(gateway, 16)))
    raise OSError("this machine has no default gateway")


def _upnp_router() -> Any:
    """Find the router. Raises OSError."""
    try:
        import miniupnpc
    except ImportError:
        raise OSError("UPnP needs the package miniupnpc, from the extra `upnp`") from None
    router = miniupnpc.UPnP(discoverdelay=UPNP_DISCOVERY_MS)
    try:
        router.discover()
        router.selectigd()
    except Exception:  # the library has no class of errors
        raise OSError("no router answers") from None
    return router


def map_by_upnp(port: int, lease_s: int, wanted: int = 0) -> OutsidePort:
    """A `Mapper`. It gets the wanted port or none."""
    router = _upnp_router()
    outside = wanted or port
    try:
        if lease_s:
            return OutsidePort(outside, _add_by_upnp(router, port, outside, lease_s))
        router.deleteportmapping(outside, "TCP")
    except Exception as error:
        raise OSError(f"the router refuses: {error}") from None
    return OutsidePort(outside, 0)


def _add_by_upnp(router: Any, port: int, outside: int, lease_s: int) -> int:
    """Return the lease that the router has accepted."""
    try:
        router.addportmapping(outside, "TCP", router.lanaddr, port, "Tessera", "", lease_s)
    except Exception as error:
        if not lease_s or _ONLY_PERMANENT not in str(error):
            raise
        return _add_by_upnp(router, port, outside, 0)
    return lease_s


def outside_host() -> str | None:
    """Return the address that the router has towards the internet; None if it does not say it."""
    with contextlib.suppress(OSError):
        operation, result, host = _ask_router(bytes(2), "!xBH4x4s")  # NAT-PMP, which most routers with PCP answer
        if (operation, result) == (_ANSWER, 0) and any(host):
            return socket.inet_ntoa(host)
    try:
        host = socket.inet_aton(_upnp_router().externalipaddress())
    except Exception:  # the library has no class of errors
        return None
    return socket.inet_ntoa(host) if any(host) else None


MAPPERS: dict[str, Mapper] = {"PCP": map_by_pcp, "NAT-PMP": map_by_nat_pmp, "UPnP": map_by_upnp}


@contextlib.contextmanager
def mapped_port(port: int) -> Iterator[int]:
    """Keep a port forwarded during a with block, and yield its number outside. Raises OSError, with all reasons."""
    mapping = PortMapping(port)
    ended = threading.Event()

    def renew() -> None:
        while not ended.wait(mapping.renew_in_s):
            mapping.renew()

    threading.Thread(target=renew, name="port-mapping", daemon=True).start()
    try:
        yield mapping.outside
    finally:
        ended.set()
        mapping.end()


class PortMapping:
    """A forwarded port, by the first protocol that the router speaks. Raises OSError, with all reasons."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._mapper, given = _map(port)
        self.outside, self._lease_s = int(given), given.lease_s
        """Others know this port, so no other one is of use."""
        self._is_lost = self._has_ended = False
        self._lock = threading.Lock()
        """A lock without which a late renewal could open the port after the end."""

    @property
    def renew_in_s(self) -> float:
        """Half of the lease that was given, at most."""
        return max(MIN_RENEW_S, min(RENEW_S, self._lease_s / 2)) if self._lease_s else RENEW_S

    def renew(self) -> None:
        """Ask for the same port again; warn when it is lost. Until it is back, others connect through a relay."""
        with self._lock:
            if self._has_ended:
                return
            try:
                given = self._mapper(self._port, LEASE_S, self.outside)
                if given != self.outside:
                    self._mapper(self._port, 0, given)  # else the router would renew that one from now on
                    raise OSError(f"it offers port {given} instead")
            except OSError as error:
                if not self._is_lost:
                    log.warning("The router has not renewed port %d (%s). It is asked again.", self.outside, error)
                self._is_lost = True
            else:
                self._is_lost = False
                self._lease_s = given.lease_s

    def end(self) -> None:
        """Close the port."""
        with self._lock:
            self._has_ended = True
            try:
                self._mapper(self._port, 0, self.outside)
            except OSError as error:
                if not self._lease_s:  # else its lease ends it
                    log.warning("The router still forwards port %d (%s). Close it there.", self.outside, error)


def _map(port: int) -> tuple[Mapper, OutsidePort]:
    reasons = []
    for name, mapper in MAPPERS.items():
        try:
            return mapper, mapper(port, LEASE_S, 0)
        except OSError as error:
            reasons.append(f"{name}: {error.strerror or error}")
    raise OSError("; ".join(reasons))
