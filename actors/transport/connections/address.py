"""Addresses of participants: `home.example:7000`, `203.0.113.5:7000` or `[2001:db8::5]:7000`."""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import Iterable

MAX_HOST_LENGTH = 240
"""DNS allows 253, but an address also has to fit into a member's gossip record."""
_LABEL = re.compile(r"(?!-)[a-z0-9_-]{1,63}(?<!-)")
_NUMBER = re.compile(r"[0-9]+|0x[0-9a-f]*")
"""A host whose last label is a number is an IPv4 address (WHATWG URL Standard, "ends in a number")."""
_PORT = re.compile(r"[0-9]{1,5}")

IPAddress = ipaddress.IPv4Address | ipaddress.IPv6Address


def split_address(address: str) -> tuple[str, int]:
    """Return host and port of `host:port`, with IPv6 addresses in brackets. Raises ValueError."""
    host, colon, port = address.rpartition(":")
    if not colon or not host:
        raise ValueError(f"{address!r} is not host:port")
    if ":" in host and not host.startswith("["):
        raise ValueError(f"{address!r} is not host:port. An IPv6 address needs brackets, as in [2001:db8::5]:7000")
    if not _PORT.fullmatch(port) or not 1 <= int(port) <= 65535:
        raise ValueError(f"{address!r} is not host:port with a port from 1 to 65535")
    try:
        return parse_host(host), int(port)
    except ValueError as error:
        raise ValueError(f"{address!r} is not host:port: {error}") from None


def split_optional_port(address: str) -> tuple[str, int | None]:
    """Return host and port of `host` or `host:port`; the port is None if there is none. Raises ValueError."""
    if address.endswith("]") or (address.count(":") != 1 and not address.startswith("[")):
        return parse_host(address), None
    return split_address(address)


def join_address(host: str, port: int) -> str:
    """Return `host:port`, or `[v6]:port` for an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_host(text: str) -> str:
    """Return a host name or IP address in its usual form, without brackets. Raises ValueError."""
    host = text.lower()
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    labels = host.removesuffix(".").split(".")
    with contextlib.suppress(ipaddress.AddressValueError):
        if ":" in bare:
            return str(ipaddress.IPv6Address(bare))
        if _NUMBER.fullmatch(labels[-1]):
            return str(ipaddress.IPv4Address(host))
        if len(host) <= MAX_HOST_LENGTH and all(map(_LABEL.fullmatch, labels)):
            return host
    raise ValueError(f"{text!r} is neither a host name nor an IP address")


def is_wildcard(host: str) -> bool:
    """Whether the host stands for all interfaces of a machine: 0.0.0.0 or ::."""
    ip = _ip(host)
    return ip is not None and ip.is_unspecified


def is_loopback(host: str) -> bool:
    """Whether the host reaches only the machine itself."""
    ip = _ip(host)
    if ip is None:
        return host.removesuffix(".").split(".")[-1] == "localhost"
    return ip.is_loopback


def on_loopback(address: str) -> bool:
    """Whether `host:port` reaches only the machine itself; False for any other text."""
    with contextlib.suppress(ValueError):
        return is_loopback(split_address(address)[0])
    return False


def check_reachable(hosts: Iterable[str]) -> None:
    """Check that participants at these hosts can connect to each other, as far as their addresses show it.

    Raises ValueError for an address that none can connect to, and for a loopback address unless all of them are.
    """
    hosts = list(hosts)
    elsewhere = next((host for host in hosts if not is_loopback(host)), None)
    for host in hosts:
        ip = _ip(host)
        if is_wildcard(host):
            raise ValueError(f"{host} means all interfaces of a machine, so other participants cannot connect to it")
        if ip is not None and (ip.is_multicast or str(ip) == "255.255.255.255"):
            raise ValueError(f"{host} is not the address of one machine, so other participants cannot connect to it")
        if getattr(ip, "scope_id", None):
            raise ValueError(f"{host} names a network interface of one machine, so others cannot connect to it")
        if elsewhere is not None and is_loopback(host):
            raise ValueError(f"{host} reaches only its own machine, but another participant is at {elsewhere}")


def _ip(host: str) -> IPAddress | None:
    """Return an IP address, with IPv4 addresses in their own form; None for a host name."""
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return None
    return getattr(ip, "ipv4_mapped", None) or ip
