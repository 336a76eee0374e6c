"""Makes the connections of links, by dialling the addresses of their peers.

A link has two *lanes* (control and bulk), each with one connection. Whenever a lane needs one, its `Redial` calls
`Dialer.dial` through the transport. That opens a TCP connection, does the TLS handshake, and exchanges *hellos*: the
first messages, which name the run, the lane and how many messages have arrived.

`dial` has three cases:

- The peer has an address, and is dialled there. If that fails other than by a refusal, a relay is tried.
- The peer has none, but this participant has. The peer is asked to dial, and this attempt ends.
- Neither has one (`relayed.hidden` says so of this participant). Only a relay can connect them.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass, field

from actors.transport.connections.connection import Connection
from actors.transport.connections.known_addresses import KnownAddresses
from actors.transport.connections.refusals import Refusals
from actors.transport.connections.sockets import connect, secure
from actors.transport.link_table import OpenConnections
from actors.transport.links.link import PeerLink
from actors.transport.relays import Relays
from actors.transport.wire.schema import Lane
from actors.transport.wire.values import Path, Peer

logger = logging.getLogger("tessera.transport")

CONNECT_S = 4.0
"""Time limit for the connection to a peer's address. With less, lost packets end an attempt; with more, a peer behind
a firewall is called through a relay later."""
ASK_AGAIN_S = 1.0
"""Seconds between requests that a peer without an address should dial. Other members may have to forward them."""


@dataclass(eq=False, repr=False)
class Dialer:
    """Connects lanes directly. An extension's subclass also does so through relays."""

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
    relayed: Relays
    """Calls peers behind routers."""
    refusals: Refusals
    """Counts failed handshakes."""
    known: KnownAddresses = field(default_factory=KnownAddresses)

    async def dial(self, link: PeerLink, lane: Lane) -> bool:
        """Connect a lane, and return whether that succeeded."""
        address = self.known.first(link.peer.address, link.peer.peer_id)
        if not (address or self.relayed.hidden):
            if lane is Lane.CONTROL:
                self.relayed.ask_to_dial(link.peer)
            await asyncio.sleep(ASK_AGAIN_S)
            return False
        try:
            sock = await self._connect_directly(link, address)
            if sock is None:
                connection = await self._connect_through_relay(link, lane)
            else:
                connection = await self._secure(sock, Path.DIRECT)
        except (OSError, ValueError) as error:
            self._note_failure(link, error)
            if isinstance(error, ConnectionRefusedError):
                link.on_dial_refused()
            return False
        return await self._agree(link, lane, connection)

    def seek_direct_path(self, link: PeerLink, lane: Lane, relayed: Connection) -> None:
        """Do nothing. Called when a lane gets a relayed connection, so that a subclass can look for a direct one."""

    async def close(self) -> None:
        """Do nothing. A subclass stops replacing relayed connections here."""

    async def _connect_through_relay(self, link: PeerLink, lane: Lane) -> Connection:
        """Return a connection to a peer that cannot be dialled. Raises OSError or ValueError."""
        raise ConnectionError(f"no participant can relay to {link.peer.name}")

    async def _connect_directly(self, link: PeerLink, address: str) -> socket.socket | None:
        """Return a connection to the peer's address, or None if it takes a relay. Raises OSError or ValueError."""
        if not address:
            return None
        try:
            return await self._connect(address, self.known.fallbacks(address, link.peer.peer_id))
        except ConnectionRefusedError:  # its machine is there, and its process is not
            raise
        except OSError:  # it may have another address by now, or a firewall is in between
            return None

    async def _connect(self, address: str, fallbacks: list[str]) -> socket.socket:
        async with asyncio.timeout(min(self.handshake_s, CONNECT_S)):
            return await connect(address, self.buffer, fallbacks=fallbacks)

    async def _secure(self, sock: socket.socket, path: Path, relay: Peer | None = None) -> Connection:
        connection = await secure(sock, self.context, lambda: self.factory(path), self.handshake_s)
        connection.is_dialled = True
        connection.called_through = relay
        return connection

    async def _agree(self, link: PeerLink, lane: Lane, connection: Connection) -> bool:
        """Exchange hellos, and return whether the lane has a connection.

        The lane's earlier connection is not read meanwhile, since the hello says how many messages have arrived.
        """
        link_lane = link.lanes[lane]
        earlier = link_lane.connection
        self.connections.assign(connection, link, lane)
        try:
            if connection.peer_id != link.peer.peer_id:
                detail = f"{link.peer.name} at {link.peer.address} is {connection.peer_id[:8]}"
                # At the address of a club's relay, another member may rightly answer, so that counts as no fault.
                if link.peer.address not in self.known.shared:
                    self.refusals.count("wrong-identity", f"{detail}, not {link.peer.peer_id[:8]}", connection.peer_id)
                return False
            if earlier is not None:
                earlier.pause("it is replaced", True)
            link_lane.pending = connection
            connection.send_now(link.hello(lane))
            await asyncio.wait({connection.agreed, connection.closed}, return_when=asyncio.FIRST_COMPLETED)
            return connection.agreed.done()
        finally:
            link_lane.pending = None
            if not connection.agreed.done():
                connection.abort("the handshake failed")
                if earlier is not None:
                    earlier.pause("it is replaced", False)
            link.on_handshake_ended()

    def _note_failure(self, link: PeerLink, error: Exception) -> None:
        if type(error).__module__ == "ssl":
            detail = f"dialling {link.peer.name} at {link.peer.address}: {error}"
            self.refusals.count("tls-handshake", detail, link.peer.peer_id)
        else:
            logger.debug("cannot dial %s at %s: %s", link.peer.name, link.peer.address, error)
