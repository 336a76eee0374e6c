"""Checks of this machine's own connection. Nothing is sent to anybody."""

from __future__ import annotations

import ipaddress
import os
from collections.abc import Iterator

from actors.transport.connections.sockets import own_addresses
from orchestrator.doctor.finding import Finding, Level, good

PROXIES = ("HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY")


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
