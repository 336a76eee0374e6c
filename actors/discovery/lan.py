"""Finds participants in the same local network, by multicast DNS (RFC 6762, RFC 6763). Needs the extra `lan`.

Announcements have a hash of the run's id, and need not be trusted: a participant has to show its certificate.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import re
import secrets
import socket
from collections.abc import AsyncIterator, Callable

from actors.discovery.rendezvous import ALONE_S, MAX_ADDRESSES
from actors.messaging.gossip_driver import GossipDriver
from actors.run_events.base import RunEvent
from actors.run_events.participant import LanUnusable
from actors.transport.connections.address import join_address

SEARCH_S = 2.0
"""Time for answers. Machines delay theirs by up to a second."""


def _service(run_id: str) -> str:
    """Return the service type of a run. Its name may have 15 characters."""
    return f"_tessera-{hashlib.blake2b(run_id.encode()).hexdigest()[:7]}._tcp.local."


@contextlib.asynccontextmanager
async def announced(run_id: str, host: str, port: int) -> AsyncIterator[None]:
    """Answer searches in the network of `host`, an IPv4 address of this machine. Raises OSError."""
    from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

    service = _service(run_id)
    name = secrets.token_hex(8)
    info = AsyncServiceInfo(service, f"{name}.{service}", port, addresses=[socket.inet_aton(host)])
    async with AsyncZeroconf([host]) as network:
        await (await network.async_register_service(info))
        yield


async def search(run_id: str, host: str) -> list[str]:
    """Return `host:port` of the participants in the network of `host`, an address of this machine. Raises OSError."""
    from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

    socket.inet_aton(host)  # raises OSError unless it is an IPv4 address
    service = _service(run_id)
    names = set[str]()
    async with AsyncZeroconf([host]) as network:
        async with AsyncServiceBrowser(network.zeroconf, service, [lambda name, **_: names.add(name)]):
            await asyncio.sleep(SEARCH_S)
        ours = [name for name in sorted(names) if re.fullmatch("[0-9a-f]{16}", name.removesuffix(f".{service}"))]
        found = [AsyncServiceInfo(service, name) for name in ours[:MAX_ADDRESSES]]
        await asyncio.gather(*(one.async_request(network.zeroconf, SEARCH_S * 1000) for one in found))
    return [join_address(address, one.port) for one in found if one.port for address in one.parsed_addresses()[:1]]


async def keep_announced(
    run_id: str, host: str, port: int, gossip: GossipDriver, report: Callable[[RunEvent], None]
) -> None:
    """Announce a participant, and search for others while it reaches none. Returns only after a reported error."""
    try:
        async with announced(run_id, host, port):
            while True:
                if not gossip.core.live:
                    others = set(await search(run_id, host)) - {join_address(host, port)}
                    gossip.join(tuple(f"tcp:{address}" for address in sorted(others)))
                await asyncio.sleep(ALONE_S)
    except (OSError, ImportError) as error:
        report(LanUnusable(gossip.core.record.name, str(error)))
