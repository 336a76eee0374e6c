"""Whether this machine reaches a `tessera relay`, and how fast."""

from __future__ import annotations

import asyncio
import contextlib

from actors.nat.tunnel.client import check_relay, described, measure_relay
from actors.transport.connections.proxy import ProxyError
from actors.transport.connections.sockets import last_way
from actors.transport.security.identity import Identity
from orchestrator.run.doctor.finding import Finding, Level, good
from orchestrator.run.doctor.greeting import PROXY_REMEDY
from orchestrator.run.doctor.line import rounded

NO_WAY_OUT = "Check that the relay runs. If this machine has no way out, name a proxy in HTTPS_PROXY or mesh.proxy"


def relay_finding(relay: str, identity: Identity) -> Finding:
    """Say whether a relay answers, by which way, and how fast the line to it is. A running member is not disturbed."""
    about = f"relay {relay}"
    with contextlib.suppress(OSError, ValueError):
        line = asyncio.run(measure_relay(relay, identity))
        rates = f"{rounded(line.up_mbps)} Mbit/s up, {rounded(line.down_mbps)} Mbit/s down"
        round_trip = f"a round trip of {rounded(line.round_trip_ms)} ms"
        text = f"it answers{last_way(relay)}: {rates}, and {round_trip}"
        return good(about, text)
    try:
        asyncio.run(check_relay(relay))
    except (OSError, ValueError) as error:
        remedy = PROXY_REMEDY if isinstance(error, ProxyError) else NO_WAY_OUT
        return Finding(about, Level.PROBLEM, described(error), remedy)
    remedy = "Check that it has Tessera 0.11 or later, and was started with this club's key"
    return Finding(about, Level.WARNING, f"it answers{last_way(relay)}, but allows this machine no measurement", remedy)
