"""Makes the connections to a peer that cannot be dialled: through a relay, and then through both routers.

While a lane is relayed, both sides look for a direct path. Each tries the other's addresses, since a firewall may let
only one of them out, and the side that has dialled also punches.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Coroutine
from dataclasses import dataclass

from actors.nat.relay.relayed import RelayedCall, RelayedConnections, tunnel_peer
from actors.transport.connections.connection import Connection
from actors.transport.connections.handshake import NOT_READY
from actors.transport.connections.messages import Refusal
from actors.transport.dialer import Dialer
from actors.transport.links.link import PeerLink
from actors.transport.wire.schema import Lane
from actors.transport.wire.values import Path, Peer

logger = logging.getLogger("tessera.transport")

# A relayed connection looks for a direct one again after a time that doubles from the first to the second.
FIRST_RETRY_S = 30.0
MAX_RETRY_S = 3600.0
_FIRST_PUNCH_S = 1.0
"""The first time for a connection that was dialled at a relay's port. Meanwhile the peer tries this side's address,
which is the better path, and this side attaches to the relay."""


@dataclass(eq=False, repr=False)
class RelayDialer(Dialer):
    """Also connects lanes through relays, and replaces relayed connections by direct ones."""

    relayed: RelayedConnections

    def __post_init__(self) -> None:
        self._punches: set[asyncio.Task[None]] = set()

    def seek_direct_path(self, link: PeerLink, lane: Lane, relayed: Connection) -> None:
        """A lane has got a relayed connection, whoever has dialled it. Replace it as soon as that is possible."""
        self._start(self._seek(link, lane, relayed))

    async def close(self) -> None:
        """Replace no more connections."""
        for task in self._punches:
            task.cancel()
        await asyncio.gather(*self._punches, return_exceptions=True)

    async def _connect_through_relay(self, link: PeerLink, lane: Lane) -> Connection:
        call = await self.relayed.call(link.peer, lane, self.handshake_s)
        self._start(self._replace(link, lane, call))
        return await self._secure(call.sock, Path.RELAYED, call.relay)

    def _start(self, search: Coroutine[None, None, None]) -> None:
        """Look for a direct connection in the background."""
        task = asyncio.get_running_loop().create_task(search)
        self._punches.add(task)
        task.add_done_callback(self._punches.discard)

    async def _seek(self, link: PeerLink, lane: Lane, relayed: Connection) -> None:
        """Look for a direct connection as long as a relayed one lasts: packets get lost, and firewalls change."""
        has_punched = relayed.called_through is not None
        if not relayed.is_dialled:
            await self._try_addresses(link, lane, relayed)
        pause = _FIRST_PUNCH_S if relayed.is_dialled and not has_punched else FIRST_RETRY_S
        ipv6 = has_punched
        while not (await asyncio.wait([relayed.closed], timeout=pause * random.uniform(1.0, 1.5)))[0]:
            pause = min(max(2 * pause, FIRST_RETRY_S), MAX_RETRY_S)
            ipv6 = not ipv6
            await self._try_addresses(link, lane, relayed)
            if relayed.is_dialled and link.lanes[lane].connection is relayed:
                await self._try_punching(link, lane, relayed.called_through, ipv6=ipv6)

    async def _try_addresses(self, link: PeerLink, lane: Lane, relayed: Connection) -> None:
        """Dial each address of the peer that is not a relay's."""
        peer = link.peer
        if not peer.address:
            return
        addresses = self.known.fallbacks(peer.address, peer.peer_id)
        if not (relayed.is_dialled and relayed.is_tunnelled):
            addresses.insert(0, peer.address)
        for address in addresses:
            if address in self.known.shared or link.lanes[lane].connection is not relayed:
                continue
            with contextlib.suppress(OSError, ValueError):
                sock = await self._connect(address, [])
                connection = await self._secure(sock, Path.DIRECT)
                await self._move(link, lane, connection)
                if connection.is_tunnelled:  # a relay under another name
                    self.known.shared.add(address)

    async def _try_punching(self, link: PeerLink, lane: Lane, relay: Peer | None, *, ipv6: bool) -> None:
        """Call the peer for its addresses: through this relay, or else through the `tessera relay` that it is at."""
        if relay is None:
            if not (tunnels := self.relayed.tunnels):
                return
            relay = tunnel_peer(link.peer.address if link.peer.address in tunnels else min(tunnels))
        with contextlib.suppress(OSError, ValueError):
            call = await self.relayed.call_through(relay, link.peer, self.handshake_s, ipv6=ipv6)
            self._start(self._replace(link, lane, call))
            unneeded = await self._secure(call.sock, Path.RELAYED)
            unneeded.send_now(Refusal(NOT_READY, "the call was only for the addresses"))
            unneeded.close("there is another connection")

    async def _replace(self, link: PeerLink, lane: Lane, call: RelayedCall) -> None:
        """Replace a relayed connection by a direct one, if the routers allow it."""
        with contextlib.suppress(OSError):  # the relayed one stays
            if (sock := await call.punch()) is not None:
                await self._move(link, lane, await self._secure(sock, Path.PUNCHED, call.relay))

    async def _move(self, link: PeerLink, lane: Lane, connection: Connection) -> None:
        async with link.lanes[lane].changing:
            present = link.lanes[lane].connection
            if link.closed:
                connection.abort("the peer is not a member")
            elif present is not None and present.path is not Path.RELAYED:
                connection.abort("another direct connection was quicker")
            elif await self._agree(link, lane, connection) and not connection.is_tunnelled:
                logger.info("the %s lane to %s needs no relay", lane.name.lower(), link.peer.name)
