"""Gossip connections: short best-effort messages to any participant of the run, on the same port as the data links.

A connection is dialled for the first message and stays open. So a probe costs one small packet each way and never waits
behind a tensor, and all peers of a process that dies notice it at once.

`GossipDriver` calls `send` and `contact`, and hears of arrivals and failures through `GossipEvents`. A large mesh
cannot afford a connection between every pair, so a message may take a *detour*: over the data link to its receiver, or
in a signed *envelope* that other members forward.
"""

from __future__ import annotations

import asyncio
import logging
import random
import ssl
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

from actors.transport.connections.handshake import check_compatible
from actors.transport.connections.known_addresses import KnownAddresses
from actors.transport.connections.messages import LINK_MESSAGES, Envelope, Hello
from actors.transport.connections.peer_usage import PeerUsages
from actors.transport.connections.profile import LinkProfile
from actors.transport.connections.refusals import Refusals
from actors.transport.connections.sockets import dial
from actors.transport.emulation.shaping import Shape
from actors.transport.gossip.access_link import DialBacks, OutsideHost, SpeedTests
from actors.transport.gossip.events import GossipEvents
from actors.transport.gossip.gossip_connection import FrameKind, GossipConnection
from actors.transport.wire.values import Peer

logger = logging.getLogger("tessera.transport")

MAX_QUEUED = 64
"""Messages that wait while a connection forms. One more drops the oldest."""
MAX_OVER_LINK = 64 << 10
"""Bytes of a message to a participant that nobody can connect to. Longer ones reach it through others."""
MAX_CONNECTIONS = 1024
MAX_PER_PEER = 4
"""Connections that one peer has opened. Each side opens one; a second one replaces it after a break."""
BYTES_PER_WORK = 50
"""Gossip that costs as much as one message: checking a signed statement of 200 bytes takes 0.2 ms."""

# Above this many connections, those unused for this many seconds are closed.
MANY_CONNECTIONS = 128
MAX_IDLE_S = 120.0

_DUPLICATE_CLOSE_S = 1.0
"""Seconds after which the second connection between the same two participants is closed."""
_MIN_SPACING_S = 1e-6
"""The seconds between two delayed messages of one connection, because timers for the same time fire in any order."""
_PREFIX = "tcp:"


class GossipDetour(Protocol):
    """The way to members without a gossip connection: over links and relays."""

    def tell_gossip(self, peer_id: str, data: bytes, *, has_address: bool) -> bool:
        """Send gossip, unless a connection to the member's address is the better way; return whether it was sent."""

    def linked(self) -> list[str]:
        """Return the members that gossip reaches over a link, if it cannot have a connection to all others."""

    def surplus(self, connected: Sequence[str], most: int) -> list[str]:
        """Return the members to disconnect, from the front of `connected`, so that `most` peers stay connected."""

    def on_envelope(self, source: str, envelope: Envelope) -> None:
        """Take an envelope that a peer has passed on."""


class GossipLinks:
    """All gossip connections of one participant."""

    def __init__(
        self,
        own_id: str,
        hello: Hello,
        context: ssl.SSLContext,
        profile: LinkProfile,
        events: GossipEvents,
        refusals: Refusals,
        usages: PeerUsages,
        shape: Shape | None,
        detour: GossipDetour,
        known: KnownAddresses | None = None,
    ) -> None:
        self._detour = detour
        self._known = known or KnownAddresses()
        self._own_id = own_id
        self._hello = hello
        self._context = context
        self._profile = profile
        self._events = events
        self._refusals = refusals
        self._usages = usages
        self._delay = (shape.delay_ms / 1e3, shape.jitter_ms / 1e3) if shape is not None else (0.0, 0.0)
        self._random = random.Random(shape.seed if shape is not None else 0)
        self._loop = asyncio.get_running_loop()
        self._links: dict[str, list[GossipConnection]] = {}
        """Peer id -> its accepted gossip connections (not its data link). The first is used; others are duplicates."""
        self._queues: dict[str, deque[tuple[FrameKind, bytes]]] = {}
        """peer id or address -> messages that wait for the connection"""
        self._tasks: set[asyncio.Task[None]] = set()
        self._all: set[GossipConnection] = set()
        self._peer_at: dict[str, str] = {}
        """address -> identity that answered there, which may be this participant"""
        self._last_due_at: dict[GossipConnection, float] = {}
        """When the last delayed message of a connection is due."""
        self._blocked: set[str] = set()
        self._blocks_incoming = True
        """Whether messages from blocked peers are dropped, too."""
        self._dial_backs = DialBacks()
        self.speed_tests = SpeedTests()
        self.notice: Callable[[str, bytes], bytes] = lambda peer_id, request: b""
        """In a hosted run, answers a machine that asks how to start. Called with its peer id and its request."""
        self.outside: OutsideHost | None = None
        """Follows this participant's public address, from what peers see of its connections."""
        self._closing = False
        self.dropped = 0
        """Messages that were not sent: no address, a full queue, or a slow peer."""

    # Called by the owner

    def send(self, peer_id: str, addresses: tuple[str, ...], data: bytes) -> None:
        """Send to a peer, over an open connection or through one of its addresses (`tcp:host:port`)."""
        if peer_id in self._blocked:
            if peer_id not in self._links:
                self._loop.call_later(self._profile.dial_s, self._unreachable, peer_id, "", False)
            return
        connections = self._links.get(peer_id)
        if connections and not connections[0].closed_orderly:
            self._write(connections[0], FrameKind.DATA, data)
        elif len(data) > MAX_OVER_LINK or not self._detour.tell_gossip(peer_id, data, has_address=bool(addresses)):
            self._dial(peer_id, peer_id, addresses, FrameKind.DATA, data)

    def linked(self) -> list[str]:
        """Return the members to which a message costs no new connection and no relay; none if all cost the same."""
        return self._detour.linked()

    def pass_on(self, peer: Peer, envelope: Envelope) -> None:
        """Send an envelope to a member with an address."""
        data = LINK_MESSAGES.encode(envelope)
        if (connections := self._links.get(peer.peer_id)) and not connections[0].closed_orderly:
            self._write(connections[0], FrameKind.ENVELOPE, data)
        elif peer.peer_id not in self._blocked:
            self._dial(peer.peer_id, peer.peer_id, (_PREFIX + peer.address,), FrameKind.ENVELOPE, data)

    def contact(self, address: str, data: bytes) -> None:
        """Send to the participant that answers at an address."""
        known = self._peer_at.get(address)
        if known == self._own_id:
            return
        if known is not None and known in self._links:
            self.send(known, (), data)
        else:
            self._dial(address, "", (address,), FrameKind.DATA, data)

    def drop_silent(self, peer_id: str) -> None:
        """Close a peer's silent connections after its data link has moved, since its address may have changed.

        TCP would notice that later than the mesh does.
        """
        for connection in self._links.get(peer_id, ()):
            if self._loop.time() - connection.heard_at > self._profile.ping_s:
                connection.close()
                connection.abort()

    def block(self, peers: set[str], *, incoming: bool = True) -> None:
        """Fault injection: drop messages to these peers, and from them if `incoming`. An empty set ends the fault."""
        self._blocked = set(peers)
        self._blocks_incoming = incoming

    async def close(self) -> None:
        """Close all connections."""
        self._closing = True
        for task in list(self._tasks):
            task.cancel()
        for connection in list(self._all):
            connection.close()
        if self._all:
            await asyncio.wait([connection.closed for connection in self._all], timeout=1.0)
        for connection in list(self._all):
            connection.abort()
        if self._all:
            await asyncio.wait([connection.closed for connection in self._all], timeout=1.0)
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._dial_backs.close()

    # Connections

    def accept_connection(self) -> GossipConnection:
        """Return a protocol for an accepted connection whose TLS handshake asked for gossip."""
        return self._connection(dialled=False)

    def _connection(self, *, dialled: bool) -> GossipConnection:
        connection = GossipConnection(self, self._hello, self._profile.handshake_s, dialled=dialled)
        self._all.add(connection)
        return connection

    def _dial(self, key: str, peer_id: str, addresses: tuple[str, ...], kind: FrameKind, data: bytes) -> None:
        """Queue a message, and start dialling unless that is under way. `key` is the peer id, or else the address."""
        usable = [address for address in addresses if address.startswith(_PREFIX)]
        if self._closing or not usable:
            self.dropped += 1
            return
        queue = self._queues.get(key)
        if queue is None:
            queue = self._queues[key] = deque()
            task = self._loop.create_task(self._connect(key, peer_id, usable))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        queue.append((kind, data))
        if len(queue) > MAX_QUEUED:
            queue.popleft()
            self.dropped += 1

    async def _connect(self, key: str, peer_id: str, addresses: list[str]) -> None:
        """Try the addresses in turn, then send the waiting messages."""
        refused = False
        connection = None
        try:
            for address in addresses:
                connection, refused = await self._try(address, peer_id)
                if connection is not None:
                    break
        finally:
            queue = self._queues.pop(key)
        if connection is not None:
            for kind, data in queue:
                self._write(connection, kind, data)
        elif self._peer_at.get(addresses[0]) != self._own_id:
            self.dropped += len(queue)
            self._unreachable(peer_id, addresses[0], refused)

    async def _try(self, address: str, peer_id: str) -> tuple[GossipConnection | None, bool]:
        """Dial once. Return the connection, or None and whether the machine refused it.

        `peer_id` is empty for `contact`, which takes any member that answers. That may be this participant itself,
        whose connection is closed. At a *shared* address, that of a club's relay, different members answer at different
        times, so an unexpected identity is no fault there.
        """
        connection: GossipConnection | None = None
        try:
            async with asyncio.timeout(self._profile.dial_s):
                where = address.removeprefix(_PREFIX)
                connection = await dial(
                    where,
                    self._context,
                    lambda: self._connection(dialled=True),
                    self._profile.handshake_s,
                    None,
                    self._known.fallbacks(where, peer_id),
                )
                is_shared = where in self._known.shared
                if not (is_shared and connection.peer_id == self._own_id):  # later, somebody else may answer there
                    self._remember(address, connection.peer_id)
                if not peer_id:
                    self._known.add(where, connection.peer_id)
                if peer_id and connection.peer_id != peer_id:
                    detail = f"expected {peer_id[:8]} at {where}, found {connection.peer_id[:8]}"
                    if not is_shared:
                        self._refusals.count("wrong-identity", detail, connection.peer_id)
                elif connection.peer_id != self._own_id:
                    ends = {connection.agreed, connection.closed}
                    await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
                    if connection.accepted:
                        return connection, False
                connection.close()
        except (OSError, ValueError) as error:  # TimeoutError and ssl.SSLError are OSErrors
            if isinstance(error, ssl.SSLError):
                self._refusals.count("tls-handshake", f"dialling {address}: {error}", peer_id or address)
            if connection is not None:
                connection.abort()
            return None, isinstance(error, ConnectionRefusedError)
        return None, False

    def _remember(self, address: str, peer_id: str) -> None:
        self._peer_at[address] = peer_id
        if len(self._peer_at) > MAX_CONNECTIONS:
            del self._peer_at[next(iter(self._peer_at))]

    def _unreachable(self, peer_id: str, address: str, refused: bool) -> None:
        if not self._closing:
            self._events.on_gossip_unreachable(peer_id, address, refused)

    def _write(self, connection: GossipConnection, kind: FrameKind, data: bytes) -> None:
        """Send a frame, after the emulated delay if there is one."""
        connection.used_at = self._loop.time()
        delay, jitter = self._delay
        if not delay and not jitter:
            self._write_now(connection, kind, data)
            return
        now = self._loop.time()
        due = max(now + delay + jitter * self._random.random(), self._last_due_at.get(connection, 0.0) + _MIN_SPACING_S)
        self._last_due_at[connection] = due
        self._loop.call_at(due, self._write_now, connection, kind, data)

    def _write_now(self, connection: GossipConnection, kind: FrameKind, data: bytes) -> None:
        if connection.peer_id in self._blocked or not connection.send(kind, data):
            self.dropped += 1

    # Called by connections

    def gossip_connected(self, connection: GossipConnection) -> None:
        """Close the oldest connection that a peer has opened, if the new one is beyond `MAX_PER_PEER`."""
        accepted = [other for other in self._all if other.peer_id == connection.peer_id and not other.dialled]
        if len(accepted) > MAX_PER_PEER:
            detail = f"{connection.peer_id[:8]} has opened more than {MAX_PER_PEER} for gossip"
            self._refusals.count("too-many-connections", detail, connection.peer_id)
            min(accepted, key=lambda other: other.number).close()

    def gossip_read(self, connection: GossipConnection, nbytes: int) -> None:
        """Count the work for received bytes. A peer that causes too much is read more slowly."""
        connection.heard_at = self._loop.time()
        pause = self._usages.of(connection.peer_id).spend(1 + nbytes / BYTES_PER_WORK, self._loop.time())
        if pause:
            connection.pause(pause)

    def gossip_hello(self, connection: GossipConnection, hello: Hello) -> None:
        """Accept or refuse a connection."""
        peer_id = connection.peer_id
        refusal = check_compatible(self._hello, hello, peer_id)
        if refusal is not None:
            self._refusals.count(refusal.reason, refusal.detail, peer_id)
            connection.refuse(refusal)
            return
        if self._closing or peer_id in self._blocked or peer_id == self._own_id:
            connection.close()
            return
        connection.accept()
        if connection.dialled and self.outside is not None:
            connection.ask_for_observation()
        connection.used_at = self._loop.time()
        links = self._links.setdefault(peer_id, [])
        links.insert(0, connection)
        links.sort(key=lambda other: (other.closed_orderly, self._preference(other)))
        if len(links) > 1:
            self._loop.call_later(_DUPLICATE_CLOSE_S, self._close_duplicates, peer_id)
        if len(self._links) > MANY_CONNECTIONS:
            self._close_idle()
        self.make_room()

    def make_room(self) -> None:
        """In a large mesh, close the least recently used connections, since they share `max_links` with data links."""
        used_at = {
            peer: max(first.used_at, first.heard_at)
            for peer, (first, *_) in self._links.items()
            if not first.closed_orderly
        }
        for peer in self._detour.surplus(sorted(used_at, key=used_at.__getitem__), self._profile.max_links):
            for connection in self._links[peer]:
                connection.close()

    def _preference(self, connection: GossipConnection) -> bool:
        """Return the sort key by which both sides keep the same connection.

        It is the one that the smaller id dialled, and of two such the later, because the sort is stable.
        """
        return connection.dialled != (self._own_id < connection.peer_id)

    def _close_duplicates(self, peer_id: str) -> None:
        links = self._links.get(peer_id, [])
        for connection in links[1:]:
            if not connection.is_asked:  # a command that is sending a NOTICE request closes it after the answer
                connection.close()

    def _close_idle(self) -> None:
        """Close unused connections, and above MAX_CONNECTIONS the one that was used longest ago."""
        now = self._loop.time()
        oldest = sorted(self._links.items(), key=lambda item: item[1][0].used_at)
        for count, (_, connections) in enumerate(oldest):
            remaining = len(self._links) - count
            is_recent = now - connections[0].used_at < MAX_IDLE_S
            if remaining <= MANY_CONNECTIONS or (is_recent and remaining <= MAX_CONNECTIONS):
                return
            for connection in list(connections):
                connection.close()

    def gossip_data(self, connection: GossipConnection, data: bytes) -> None:
        """Pass on a message. An error in its handler does not affect the connection."""
        connection.used_at = self._loop.time()
        self.on_data(connection.peer_id, data)

    def gossip_envelope(self, connection: GossipConnection, envelope: Envelope) -> None:
        """Pass an envelope to the detour, which opens or forwards it."""
        connection.used_at = self._loop.time()
        if not (connection.peer_id in self._blocked and self._blocks_incoming):
            self._detour.on_envelope(connection.peer_id, envelope)

    def on_data(self, peer_id: str, data: bytes) -> None:
        """Pass on what has arrived from a peer, over a gossip connection or over its link."""
        if peer_id in self._blocked and self._blocks_incoming:
            return
        try:
            self._events.on_gossip(peer_id, data)
        except Exception:
            logger.exception("the handler for gossip from %s failed", peer_id[:8])
            self._refusals.count("handler-failed", f"gossip from {peer_id[:8]}", peer_id)

    def gossip_speed_test(self, connection: GossipConnection, request: bytes) -> bytes:
        """Return the answer to a peer that measures its connection."""
        return self.speed_tests.answer(request, self._loop.time())

    def gossip_notice(self, connection: GossipConnection, request: bytes) -> bytes:
        """Return the answer to a peer that asks for the host's newest notice."""
        return self.notice(connection.peer_id, request)

    def gossip_dial_back(self, connection: GossipConnection, host: str, request: bytes) -> None:
        """Show a peer whether it can be reached. Raises WireError for a malformed request."""
        self._dial_backs.start(connection.peer_id, host, request)

    def gossip_observed(self, connection: GossipConnection, host: str) -> None:
        """Record the host from which a peer sees this connection come. Raises ValueError for an impossible one."""
        if self.outside is not None:
            self.outside.observed(connection.peer_id, host)

    def gossip_refused(self, connection: GossipConnection, reason: str, detail: str) -> None:
        """Count a refusal."""
        self._refusals.count(reason, detail, connection.peer_id)

    def gossip_closed(self, connection: GossipConnection) -> None:
        """Forget a closed connection. Report it if it was the peer's last and broke, since the peer may be dead."""
        self._all.discard(connection)
        self._last_due_at.pop(connection, None)
        links = self._links.get(connection.peer_id, [])
        if connection not in links:
            return
        links.remove(connection)
        if links:
            return
        del self._links[connection.peer_id]
        if not connection.closed_orderly and not self._closing and connection.peer_id not in self._blocked:
            self._events.on_gossip_broken(connection.peer_id)
