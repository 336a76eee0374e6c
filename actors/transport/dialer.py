"""Makes the connections of links: directly, or through a relay and then through both routers.

While a lane is relayed, both sides look for a direct path. Each tries the other's addresses, since a firewall may let
only one of them out, and the side that has dialled also punches.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import socket
import ssl
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field

from actors.transport.connections.connection import Connection
from actors.transport.connections.handshake import NOT_READY
from actors.transport.connections.known_addresses import KnownAddresses
from actors.transport.connections.messages import Refusal
from actors.transport.connections.refusals import Refusals
from actors.transport.connections.sockets import connect, secure
from actors.transport.link_table import OpenConnections
from actors.transport.links.link import PeerLink
from actors.transport.relay.forwarding import REPEAT_S
from actors.transport.relay.relayed import CONNECT_S, RelayedCall, RelayedConnections, tunnel_peer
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
class Dialer:
    """Connects lanes, and replaces relayed connections by direct ones."""

    context: ssl.SSLContext
    """The context for the TLS handshake."""
    factory: Callable[[Path], Connection]
    """Makes the protocol of a connection over this path."""
    handshake_s: float
    """Time limit for the connection, and again for the TLS handshake."""
    buffer: int | None
    """Bytes of the socket buffers; None for the system's choice."""
    connections: OpenConnections
    """The connections to which it adds new ones."""
    relayed: RelayedConnections
    """Calls peers behind routers."""
    refusals: Refusals
    """Counts failed handshakes."""
    known: KnownAddresses = field(default_factory=KnownAddresses)

    def __post_init__(self) -> None:
        self._punches: set[asyncio.Task[None]] = set()

    async def dial(self, link: PeerLink, lane: Lane) -> bool:
        """Connect a lane, and return whether that succeeded."""
        address = self.known.first(link.peer.address, link.peer.peer_id)
        if not (address or self.relayed.hidden):
            if lane is Lane.CONTROL:
                self.relayed.ask_to_dial(link.peer)
            await asyncio.sleep(REPEAT_S)
            return False
        try:
            sock = await self._connect_directly(link, address)
            if sock is None:
                call = await self.relayed.call(link.peer, lane, self.handshake_s)
                self._start(self._replace(link, lane, call))
                connection = await self._secure(call.sock, Path.RELAYED, call.relay)
            else:
                connection = await self._secure(sock, Path.DIRECT)
        except (OSError, ValueError) as error:
            self._note_failure(link, error)
            if isinstance(error, ConnectionRefusedError):
                link.on_dial_refused()
            return False
        return await self._agree(link, lane, connection)

    def seek_direct_path(self, link: PeerLink, lane: Lane, relayed: Connection) -> None:
        """A lane has got a relayed connection, whoever has dialled it. Replace it as soon as that is possible."""
        self._start(self._seek(link, lane, relayed))

    async def close(self) -> None:
        """Replace no more connections."""
        for task in self._punches:
            task.cancel()
        await asyncio.gather(*self._punches, return_exceptions=True)

    async def _connect_directly(self, link: PeerLink, address: str) -> socket.socket | None:
        """Return a connection to the peer's address, or None if it takes a relay. Raises OSError or ValueError."""
        if not address:
            return None
        try:
            async with asyncio.timeout(min(self.handshake_s, CONNECT_S)):
                fallbacks = self.known.fallbacks(address, link.peer.peer_id)
                return await connect(address, self.buffer, fallbacks=fallbacks)
        except ConnectionRefusedError:  # its machine is there, and its process is not
            raise
        except OSError:  # it may have another address by now, or a firewall is in between
            return None

    async def _secure(self, sock: socket.socket, path: Path, relay: Peer | None = None) -> Connection:
        connection = await secure(sock, self.context, lambda: self.factory(path), self.handshake_s)
        connection.is_dialled = True
        connection.called_through = relay
        return connection

    async def _agree(self, link: PeerLink, lane: Lane, connection: Connection) -> bool:
        """Exchange hellos; return whether the lane has a connection.

        Its earlier one is not read meanwhile: the hello says how many messages have arrived.
        """
        place = link.lanes[lane]
        earlier = place.connection
        self.connections.assign(connection, link, lane)
        try:
            if connection.peer_id != link.peer.peer_id:
                detail = f"{link.peer.name} at {link.peer.address} is {connection.peer_id[:8]}"
                if link.peer.address not in self.known.shared:
                    self.refusals.count("wrong-identity", f"{detail}, not {link.peer.peer_id[:8]}", connection.peer_id)
                return False
            if earlier is not None:
                earlier.pause("it is replaced", True)
            place.pending = connection
            connection.send_now(link.hello(lane))
            await asyncio.wait({connection.agreed, connection.closed}, return_when=asyncio.FIRST_COMPLETED)
            return connection.agreed.done()
        finally:
            place.pending = None
            if not connection.agreed.done():
                connection.abort("the handshake failed")
                if earlier is not None:
                    earlier.pause("it is replaced", False)
            link.on_handshake_ended()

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
                async with asyncio.timeout(min(self.handshake_s, CONNECT_S)):
                    sock = await connect(address, self.buffer, fallbacks=[])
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

    def _note_failure(self, link: PeerLink, error: Exception) -> None:
        if type(error).__module__ == "ssl":
            detail = f"dialling {link.peer.name} at {link.peer.address}: {error}"
            self.refusals.count("tls-handshake", detail, link.peer.peer_id)
        else:
            logger.debug("cannot dial %s at %s: %s", link.peer.name, link.peer.address, error)
