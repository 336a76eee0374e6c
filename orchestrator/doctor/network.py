"""Checks of this machine's own connection. Nothing is sent to anybody."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import socket
from collections.abc import Iterator

from orchestrator.doctor.finding import Finding, Level, good

ANYWHERE = {"IPv4": "192.0.2.1", "IPv6": "2001:db8::1"}
"""Addresses for documentation, which belong to nobody (RFC 5737, RFC 3849)."""
PROXIES = ("HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY")


def source_address(host: str) -> str | None:
    """Return the address from which this machine reaches a host; None without a route. Nothing is sent to the host."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with contextlib.suppress(OSError, ValueError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((host, 9))
        return str(probe.getsockname()[0])
    return None


def own_addresses() -> dict[str, str]:
    """Return the address from which this machine reaches the internet, for IPv4 and IPv6 if it has them."""
    return {name: address for name, host in ANYWHERE.items() if (address := source_address(host))}


def check_route() -> Iterator[Finding]:
    """Say how this machine reaches others, and whether they can reach it."""
    found = own_addresses()
    if not found:
        text = "this machine has no route to the internet"
        yield Finding("network", Level.WARNING, text, "Connect it, unless all participants are on this network")
        return
    listed = " and ".join(f"{name} ({address})" for name, address in found.items())
    if any(ipaddress.ip_address(address).is_global for address in found.values()):
        yield good("network", listed)
    else:
        yield good(
            "network", f"{listed} behind a router: this machine can join runs, and needs an open port to host one"
        )


def check_proxy() -> Iterator[Finding]:
    """Warn of a proxy, which participants do not use."""
    named = [name for name in PROXIES if os.environ.get(name) or os.environ.get(name.lower())]
    if named:
        text = f"{', '.join(named)} is set, but participants connect to each other directly"
        yield Finding("proxy", Level.WARNING, text, "Check that this network allows direct connections")
