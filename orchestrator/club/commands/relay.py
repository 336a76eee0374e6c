"""`tessera relay` lends a port of this machine to a club."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.declaring import Commands, Group
from orchestrator.cli.shared_flags import (
    mbit,
)


def declare(commands: Commands) -> None:
    """Declare the command."""
    relay = commands.add(
        "relay",
        _relay,
        "Lend a port of this machine to a club, whose members then meet there, also while the host is off.",
        "tessera relay KEY --up 100mbit",
        group=Group.CLUBS,
    )
    relay.add_argument("key", metavar="KEY", help="the host's public key, as `tessera host --relay` prints it")
    relay.add_argument("--port", type=int, default=7470, help="the TCP port for host and members (default: 7470)")
    relay.add_argument("--listen", default="", metavar="HOST", help="listen at this address only (default: at all)")
    relay.add_argument("--up", type=rate, default=0.0, metavar="100mbit", help="upload at most")


def rate(text: str) -> float:
    """Return the Mbit/s of `--up`. argparse names this function in its message about a wrong value."""
    if not (mbps := float(mbit(text))) >= 0:
        raise ValueError(text)
    return mbps


def _relay(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.relay import run_relay

    return run_relay(options.key, options.listen, options.port, options.up, console)
