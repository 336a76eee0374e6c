"""Gives the TCP transport its relays. Only a run that has a `tessera relay` imports the tunnel."""

from __future__ import annotations

from actors.nat.relay.dialer import RelayDialer
from actors.nat.relay.relayed import RelayedConnections
from actors.transport.relays import Accept, Relays
from actors.transport.security.identity import Identity

RELAYS = RelayedConnections
DIALER = RelayDialer


async def stay_attached(relay: str, identity: Identity, accept: Accept, calls: Relays, is_host: bool) -> None:
    """Accept the connections that arrive at the `tessera relay` with this `host:port`. Runs until cancelled."""
    from actors.nat.tunnel.client import keep_tunnel

    await keep_tunnel(relay, identity, accept, calls, is_host=is_host)
