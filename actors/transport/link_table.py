"""Keeps the links of one participant to all members, decides which stay connected, and runs their common timer.

`TcpTransport` passes each change of the members to `LinkTable`. A *permanent* link stays connected without traffic. Any
other goes on *standby* when unused: it closes its connections, and dials again for the next message. A large mesh keeps
permanent links only to *relays*, members with an address that forward short messages (`overlay/`). `OpenConnections`
maps each open connection to its link and lane.

The number of other members decides what is kept (`LinkProfile` has both limits):

- Below `full_mesh`, all links are permanent.
- From `full_mesh` on (`uses_overlay`), only those to this participant's relays are.
- Above `max_links` (`is_crowded`), each tick also closes the links beyond the limit. A relay with too many sends
  `RelayFull` to some members, which then move to another relay (`on_full`).
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Callable, Iterator, Mapping

from actors.transport.base import keeps_link
from actors.transport.connections.connection import SHUTDOWN_S, Connection
from actors.transport.connections.messages import RelayFull
from actors.transport.connections.profile import LinkProfile
from actors.transport.connections.refusals import Refusals
from actors.transport.links.link import PeerLink
from actors.transport.overlay.kept_links import KeptLinks, overlay_of
from actors.transport.overlay.routes import Overlay
from actors.transport.wire.schema import Lane
from actors.transport.wire.values import Peer

logger = logging.getLogger("tessera.transport")

MAX_WITHOUT_HELLO = 4
"""Connections of one peer whose hello has not arrived: both lanes, and both again after a break."""
WARN_S = 3600.0
"""The seconds between two warnings that this relay has too many links."""


class LinkTable:
    """The links of one participant to the other members.

    In a small mesh all links stay connected. In a large one, only those to relays and those in use do.

    Args:
        own_id: of this participant.
        profile: says what a large mesh is.
        make_link: makes the link to a member.
    """

    def __init__(self, own_id: str, profile: LinkProfile, make_link: Callable[[Peer], PeerLink]) -> None:
        self.own_id = own_id
        self._profile = profile
        self._make_link = make_link
        self.members: Mapping[str, Peer] | None = None
        """The members, by peer id; None until they are known."""
        self.links: dict[str, PeerLink] = {}
        self.overlay = Overlay(frozenset())
        self.active: dict[PeerLink, None] = {}
        """Links that are not on standby, or were not a moment ago."""
        self.on_tick: Callable[[], None] = lambda: None
        self._silent: set[str] = set()
        """The members that do not answer. If one is this participant's relay, links to further relays are kept."""
        self._kept = KeptLinks(own_id, profile.max_links, random.Random())
        self._warned_at = -math.inf
        self._loop = asyncio.get_running_loop()
        self._closing: set[asyncio.Task[None]] = set()
        self._ticker = self._loop.create_task(self._tick())

    @property
    def uses_overlay(self) -> bool:
        """Whether there are too many members for a link between each two."""
        return len(self.links) >= self._profile.full_mesh

    @property
    def is_crowded(self) -> bool:
        """Whether a connection to each member, for gossip or anything else, would be too many."""
        return len(self.links) > self._profile.max_links

    def is_linked(self, peer_id: str) -> bool:
        """Whether the link to a member is up."""
        return peer_id in self.links and self.links[peer_id].up

    def answering(self) -> list[str]:
        """Return the members whose links are up and not silent."""
        return [link.peer.peer_id for link in self.active if link.up and not (link.is_silent or link.closed)]

    def quiet_s(self, peer_id: str) -> float:
        """Return the seconds since a member has sent anything over its link; infinite unless this is up."""
        if not self.is_linked(peer_id):
            return math.inf
        return self._loop.time() - max(lane.heard_at for lane in self.links[peer_id].lanes.values())

    def set_members(self, members: Mapping[str, Peer]) -> list[str]:
        """See `base.Transport.set_members`. A changed address replaces the link, unless it was on loopback."""
        self.members = dict(members)
        for peer_id, link in list(self.links.items()):
            if peer_id in members and keeps_link(link.peer, members[peer_id]):
                link.peer = members[peer_id]
            else:
                self._close(self.links.pop(peer_id), "the peer is not a member")
        for peer_id, peer in members.items():
            if peer_id != self.own_id and peer_id not in self.links:
                link = self.links[peer_id] = self._make_link(peer)
                link.on_wake = self.active.setdefault
                self.active[link] = None
        public = frozenset(peer_id for peer_id, peer in members.items() if peer.address)
        names = {peer_id: members[peer_id].name for peer_id in public}
        self.overlay = overlay_of(public, len(self.links) + 1, self._profile.max_links, names.__getitem__, self.overlay)
        self._choose_permanent()
        return [peer_id for peer_id, link in self.links.items() if link.on_standby]

    def on_full(self, peer_id: str) -> None:
        """Close the link to a relay that has too many, unless the link is in use or no other relay has room."""
        link = self.links[peer_id]
        if link.is_permanent and self._kept.on_full(self.overlay, peer_id, self.quiet_s, self._loop.time()):
            self._choose_permanent()
        link.on_unwanted()

    def _choose_permanent(self) -> None:
        kept = self._kept.permanent(self.overlay, self._silent) if self.uses_overlay else self.links
        for peer_id, link in self.links.items():
            link.set_permanent(permanent=peer_id in kept)

    def stop_timer(self) -> None:
        """Send no more pings, and report no more losses."""
        self._ticker.cancel()

    async def close(self) -> None:
        """Close all links, after `stop_timer`."""
        for link in self.links.values():
            self._close(link, "closed here")
        await asyncio.gather(self._ticker, *self._closing, return_exceptions=True)

    def _close(self, link: PeerLink, reason: str) -> None:
        for connection in link.stop():
            connection.close(reason)
        task = self._loop.create_task(link.join())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

    async def _tick(self) -> None:
        """Let links send pings and notice lost peers. If this process did not run, the peers get more time."""
        interval = self._profile.ping_s / 4
        while True:
            due = self._loop.time() + interval
            await asyncio.sleep(interval)
            late = self._loop.time() - due
            for link in [link for link in self.active if link.on_standby or link.closed]:
                del self.active[link]
            active = list(self.active)
            if self.is_crowded:
                self._give_up_surplus(active)
                self.on_tick()
            for link in active:
                if late > interval:
                    link.extend_after_stall(late)
                link.tick(self._loop.time())
            if (silent := {link.peer.peer_id for link in active if link.is_silent}) != self._silent:
                self._silent = silent
                self._choose_permanent()

    def _give_up_surplus(self, active: list[PeerLink]) -> None:
        """Shed the links beyond this participant's limit, and tell the members concerned that this relay is full."""
        now = self._loop.time()
        used_at = {link.peer.peer_id: link.used_at for link in active}
        surplus = self._kept.surplus(self.overlay, used_at, self._silent, now)
        if self._kept.expire(now) or surplus.refused:
            self._choose_permanent()
        for peer_id in surplus.refused:
            self.links[peer_id].tell(RelayFull())
        for peer_id in surplus.closing:
            self.links[peer_id].give_up_place()
        if surplus.staying and len(active) > self._profile.max_links and now >= self._warned_at + WARN_S:
            self._warned_at = now
            why = f"only {len(self.overlay.public)} of {len(self.links) + 1} members have an address"
            logger.warning("this relay has %d links, since %s; others can get one with mesh.map_port", len(active), why)


class OpenConnections:
    """Data connections from the end of their TLS handshake until they are closed, with their link and lane.

    Args:
        refusals: counts connections that a peer loses because it has opened too many.
    """

    def __init__(self, refusals: Refusals) -> None:
        self._refusals = refusals
        self._places: dict[Connection, tuple[PeerLink, Lane] | None] = {}
        """The link and lane of each connection; None until the connection's hello is accepted, or it was dialled for a
        link."""

    def __iter__(self) -> Iterator[Connection]:
        return iter(list(self._places))

    def add(self, connection: Connection) -> None:
        """Add a connection. If its peer already has too many without a hello, abort the oldest of those."""
        peer_id = connection.peer_id
        without_hello = [other for other, place in self._places.items() if place is None and other.peer_id == peer_id]
        if len(without_hello) >= MAX_WITHOUT_HELLO:
            detail = f"{peer_id[:8]} has opened more than {MAX_WITHOUT_HELLO} without a hello"
            self._refusals.count("too-many-connections", detail, peer_id)
            without_hello[0].abort("the peer has opened too many connections")
        self._places.setdefault(connection, None)

    def assign(self, connection: Connection, link: PeerLink, lane: Lane) -> None:
        """Record the link and lane to which a connection belongs."""
        self._places[connection] = (link, lane)

    def place_of(self, connection: Connection) -> tuple[PeerLink, Lane] | None:
        """Return link and lane of a connection; None if it has none yet."""
        return self._places.get(connection)

    def link_of(self, connection: Connection) -> PeerLink | None:
        """Return the link of a connection; None if it has none yet."""
        place = self._places.get(connection)
        return place[0] if place is not None else None

    def remove(self, connection: Connection) -> None:
        """Forget a closed connection."""
        self._places.pop(connection, None)

    async def close(self) -> None:
        """Close all connections gracefully, and abort those that are still open after `SHUTDOWN_S`."""
        for end in (Connection.close, Connection.abort):
            for connection in self:
                end(connection, "closed here")
            if self._places:
                await asyncio.wait([connection.closed for connection in self], timeout=SHUTDOWN_S)
        await asyncio.sleep(0)  # asyncio closes the sockets one turn later
