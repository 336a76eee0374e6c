"""Lends this machine's port to a club whose members open none. Imports neither Ray nor torch."""

from __future__ import annotations

import asyncio
import math
import re
import socket

from rich.console import Console

from actors.nat.relay.forwarding import RelayBudget
from actors.nat.tunnel.server import TunnelServer
from actors.transport.connections.address import split_optional_port
from actors.transport.connections.sockets import BACKLOG, address_of
from orchestrator.config.run_config import ConfigError


def run_relay(key: str, listen: str, port: int, up_mbps: float, console: Console) -> int:
    """Relay for the club of the host with this key until the process is ended. Raises ConfigError."""
    if not re.fullmatch("[0-9a-f]{64}", key):
        raise ConfigError("This is not the key of a host. With --relay, her `tessera host` prints the whole command.")
    if not 0 < port < 1 << 16:
        raise ConfigError(f"--port {port} has to be from 1 to 65535.")
    say = console.print
    server = TunnelServer(key, RelayBudget(up_mbps * 125e3 or math.inf, math.inf), say)
    with _listener(listen, port) as listener:
        say(f"This relay listens at {address_of(listener.getsockname())}, and waits for its club. Ctrl+C ends it.")
        asyncio.run(server.serve(listener))
    return 0


def _listener(listen: str, port: int) -> socket.socket:
    has_both = not listen and socket.has_dualstack_ipv6()
    try:
        host, named_port = split_optional_port(listen or ("::" if has_both else "0.0.0.0"))
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        port = named_port or port
        return socket.create_server((host, port), family=family, backlog=BACKLOG, dualstack_ipv6=has_both)
    except (OSError, ValueError) as error:
        why = str(getattr(error, "strerror", error)).partition(" (while")[0]
        raise ConfigError(f"This machine cannot listen at port {port} ({why}): check --port and --listen.") from None
