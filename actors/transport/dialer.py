"""Makes the connections of links: directly, or through a relay and then through both routers."""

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
from actors.transport.relay.relayed import CONNECT_S, RelayedCall, RelayedConnections
from actors.transport.wire.schema import Lane
from actors.transport.wire.values import Path, Peer

logger = logging.getLogger("tessera.transport")

# A relayed connection looks for a direct one again after a time that doubles from the first to the second.
FIRST_RETRY_S = 30.0
MAX_RETRY_S = 3600.0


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
        if not (link.peer.address or self.relayed.hidden):
            if lane is Lane.CONTROL:
                self.relayed.ask_to_dial(link.peer)
            await asyncio.sleep(REPEAT_S)
            return False
        try:
            sock = await self._connect_directly(link)
            if sock is None:
                call = await self.relayed.call(link.peer, lane, self.handshake_s)
                self._start(self._replace(link, lane, call))
                connection = await self._secure(call.sock, Path.RELAYED)
                self._start(self._try_again_later(link, lane, connection, call.relay))
            else:
                connection = await self._secure(sock, Path.DIRECT)
        except (OSError, ValueError) as error:
            self._note_failure(link, error)
            if isinstance(error, ConnectionRefusedError):
                link.on_dial_refused()
            return False
        return await self._agree(link, lane, connection)

    async def close(self) -> None:
        """Replace no more connections."""
        for task in self._punches:
            task.cancel()
        await asyncio.gather(*self._punches, return_exceptions=True)

    async def _connect_directly(self, link: PeerLink) -> socket.socket | None:
        """Return a connection to the peer's address, or None if it takes a relay. Raises OSError or ValueError."""
        if not link.peer.address:
            return None
        try:
            async with asyncio.timeout(min(self.handshake_s, CONNECT_S)):
                fallbacks = self.known.fallbacks(link.peer.address, link.peer.peer_id)
                return await connect(link.peer.address, self.buffer, fallbacks=fallbacks)
        except ConnectionRefusedError:  # its machine is there, and its process is not
            raise
        except OSError:  # it may have another address by now, or a firewall is in between
            return None

    async def _secure(self, sock: socket.socket, path: Path) -> Connection:
        return await secure(sock, self.context, lambda: self.factory(path), self.handshake_s)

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

    async def _try_again_later(self, link: PeerLink, lane: Lane, relayed: Connection, relay: Peer) -> None:
        """Look for a direct connection as long as a relayed one lasts: packets get lost, and firewalls change."""
        pause = FIRST_RETRY_S
        ipv6 = True
        while not (await asyncio.wait([relayed.closed], timeout=pause * random.uniform(1.0, 1.5)))[0]:
            pause = min(2 * pause, MAX_RETRY_S)
            ipv6 = not ipv6
            with contextlib.suppress(OSError, ValueError):
                if (sock := await self._connect_directly(link)) is not None:
                    await self._move(link, lane, await self._secure(sock, Path.DIRECT))
                    continue
                call = await self.relayed.call_through(relay, link.peer, self.handshake_s, ipv6=ipv6)
                self._start(self._replace(link, lane, call))
                unneeded = await self._secure(call.sock, Path.RELAYED)
                unneeded.send_now(Refusal(NOT_READY, "the call was only for the addresses"))
                unneeded.close("there is another connection")

    async def _replace(self, link: PeerLink, lane: Lane, call: RelayedCall) -> None:
        """Replace a relayed connection by a direct one, if the routers allow it."""
        with contextlib.suppress(OSError):  # the relayed one stays
            if (sock := await call.punch()) is not None:
                await self._move(link, lane, await self._secure(sock, Path.PUNCHED))

    async def _move(self, link: PeerLink, lane: Lane, connection: Connection) -> None:
        async with link.lanes[lane].changing:
            if link.closed:
                connection.abort("the peer is not a member")
            elif await self._agree(link, lane, connection):
                logger.info("the %s lane to %s needs no relay", lane.name.lower(), link.peer.name)

    def _note_failure(self, link: PeerLink, error: Exception) -> None:
        if type(error).__module__ == "ssl":
            detail = f"dialling {link.peer.name} at {link.peer.address}: {error}"
            self.refusals.count("tls-handshake", detail, link.peer.peer_id)
        else:
            logger.debug("cannot dial %s at %s: %s", link.peer.name, link.peer.address, error)
