"""The transport over TCP and TLS 1.3.

`TcpTransport` wires the parts of this package together, and routes the calls between its *owner* (the participant), the
links and their connections. The *link* to a member has two *lanes*, each with one connection: control messages, and
*bulk* for tensors. The member with the smaller id dials both; the other one only if that does not succeed.

Each connection begins with a *hello* from both sides. This module accepts or refuses it (identity, version, run,
membership) and passes the connection to the link of its peer. A fast bulk lane gets parallel *streams* beside its
connection; see `streams`. *Asides* are short messages for the transport itself, and a *shaper* limits or delays what is
sent.

    sending     send -> PeerLink.send -> the lane's Outbox -> LinkLane.pump -> Connection.write
    receiving   Connection -> admit (tensors only) -> on_frame -> PeerLink.on_message -> deliver -> the owner

A connection's `path` is direct unless routers are in the way. An extension then leads it through a *relay*, which is
another member or a `tessera relay` server (the connection is then *tunnelled*), or punches a path through the routers.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any

from actors.transport.aside_router import AsideRouter, Envelopes
from actors.transport.base import TransportEvents
from actors.transport.connections.acceptor import Acceptor
from actors.transport.connections.address import join_address
from actors.transport.connections.connection import Connection
from actors.transport.connections.handshake import NOT_READY, check_hello
from actors.transport.connections.known_addresses import KnownAddresses
from actors.transport.connections.messages import (
    LINK_MESSAGES,
    Aside,
    Envelope,
    Goodbye,
    Hello,
    LinkGossip,
    Refusal,
    RelayFull,
    Renewal,
    StreamOffer,
    StreamsWanted,
    Tunnelled,
)
from actors.transport.connections.peer_usage import MAX_KEPT, PeerUsage, PeerUsages
from actors.transport.connections.profile import LinkProfile
from actors.transport.connections.refusals import Refusals
from actors.transport.connections.sockets import open_listener
from actors.transport.connections.version import PROTOCOL, SOFTWARE
from actors.transport.dialer import Dialer
from actors.transport.emulation.shaper import Shaper
from actors.transport.emulation.shaping import Shape
from actors.transport.gossip.events import GossipEvents
from actors.transport.gossip.gossip_links import GossipLinks
from actors.transport.line_tests import LineTests
from actors.transport.link_table import LinkTable, OpenConnections
from actors.transport.links.busy_time import SentCounter, TransferTime
from actors.transport.links.link import PeerLink
from actors.transport.links.uplink_scheduler import UplinkScheduler
from actors.transport.overlay.rings import MAX_RING_HOPS
from actors.transport.relays import Accept, Relays
from actors.transport.security.identity import Identity
from actors.transport.security.tls import TlsContexts
from actors.transport.stream_opener import StreamOpener
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.errors import LinkError, WireError
from actors.transport.wire.frame import MAX_PAYLOAD, Frame, build, new_payload
from actors.transport.wire.schema import Lane, MessageRegistry
from actors.transport.wire.values import Array, LinkInfo, Path, Peer, SentBytes, TensorSpec
from sharding.extensions import Hook
from sharding.limits import allowed_cores

logger = logging.getLogger("tessera.transport")

_FLUSH_S = 1.0
"""`close` waits this long for queued messages."""
_RELAYS: Hook[type[Relays]] = Hook("actors", "transport_hooks", "RELAYS")
_DIALER: Hook[type[Dialer]] = Hook("actors", "transport_hooks", "DIALER")
"""Subclasses that reach peers behind routers. They take the place of the core's classes."""
_StayAttached = Callable[[str, Identity, Accept, Relays, bool], Coroutine[Any, Any, None]]
_STAY_ATTACHED: Hook[_StayAttached] = Hook("actors", "transport_hooks", "stay_attached")


class TcpTransport:
    """Implements `base.Transport`. Create it inside a running event loop."""

    def __init__(
        self,
        identity: Identity,
        run_id: str,
        registry: MessageRegistry,
        events: TransportEvents,
        profile: LinkProfile,
        shape: Shape | None = None,
        *,
        max_payload: int = MAX_PAYLOAD,
        max_kept: int = MAX_KEPT[Lane.BULK],
        protocol: int = PROTOCOL,
        gossip: GossipEvents | None = None,
    ) -> None:
        self.profile = profile
        self._identity = identity
        self._peer_id = identity.peer_id
        self._tunnels: list[asyncio.Task[None]] = []
        self._registry = registry.merged(LINK_MESSAGES)
        self._max_payload = max_payload
        self._hello = Hello(protocol, SOFTWARE, run_id, Lane.CONTROL, identity.name, "", 0, "")
        self.tls = TlsContexts(identity)
        self.on_renewal: Callable[[bytes], None] = lambda certificate: None
        """Takes a certificate that a member has sent for this participant."""
        self.new_activation: Callable[[int], Array] = new_payload
        """Returns this many bytes, into which connections made from then on receive what passes between stages."""
        self._refusals = Refusals(events.on_refused)
        self._notifications = Notifications(events, self._refusals)
        self._sent = SentCounter()
        self._usages = PeerUsages(max_kept, events.on_slowed)
        self._shaper = Shaper(shape) if shape is not None and shape.changes_anything else None
        self._uplink = UplinkScheduler(asyncio.get_running_loop())
        self.transfers = TransferTime()
        self._table = LinkTable(self._peer_id, profile, self._make_link)
        self._links = self._table.links
        envelopes = Envelopes(identity, run_id, MAX_RING_HOPS)
        self.asides = AsideRouter(self._table, envelopes, self._dial_envelope, self._take_aside, self._refusals)
        self.known = KnownAddresses()
        self._gossip: GossipLinks | None = None
        if gossip is not None:
            context = self.tls.gossip
            self._gossip = GossipLinks(
                self._peer_id,
                self._hello,
                context,
                profile,
                gossip,
                self._refusals,
                self._usages,
                shape,
                self.asides,
                self.known,
            )
            self._table.on_tick = self._gossip.make_room
        self._acceptor: Acceptor | None = None
        self._connections = OpenConnections(self._refusals)
        self.relayed = _RELAYS.one_or(Relays)(
            identity, run_id, self._links, self.asides.tell, profile.handshake_s, self._refusals, self.known
        )
        self._dialer = self._make_dialer()
        line_tests = LineTests(run_id, self._allows_line_tests)
        self._streams = StreamOpener(self.tls, self._links, profile, self._usages, self._refusals, line_tests)
        self._cores = allowed_cores()
        self._blocked: frozenset[str] = frozenset()
        self._blocks_incoming = True
        self._closing: asyncio.Task[None] | None = None

    def _make_link(self, peer: Peer) -> PeerLink:
        return PeerLink(peer, self, self._shaper, self._uplink, dials=self._peer_id < peer.peer_id, cores=self._cores)

    def _allows_line_tests(self) -> bool:
        return self._shaper is None and self._gossip is not None and self._gossip.speed_tests.allowed

    def _make_dialer(self) -> Dialer:
        return _DIALER.one_or(Dialer)(
            self.tls.client,
            self._new_connection,
            self.profile.handshake_s,
            self._shaper.socket_buffer if self._shaper is not None else None,
            self._connections,
            self.relayed,
            self._refusals,
            self.known,
        )

    # Called by the owner

    @property
    def peer_id(self) -> str:
        """Hex of this participant's public key."""
        return self._peer_id

    @property
    def gossip(self) -> GossipLinks:
        """Links for gossip; only if `gossip` events were passed."""
        assert self._gossip is not None
        return self._gossip

    @property
    def sent(self) -> SentBytes:
        """Cumulative bytes by purpose."""
        return self._sent.snapshot()

    @property
    def refused(self) -> dict[str, int]:
        """Reason -> number of refusals."""
        return self._refusals.counts

    def charge_uplink(self, nbytes: int) -> None:
        """Take bytes that this participant has sent in another way from the rate of its uplink, if that is limited."""
        if self._shaper is not None:
            self._shaper.charge(nbytes)

    def block(self, peers: set[str], *, incoming: bool = True) -> None:
        """Fault injection: send nothing to these peers, and receive nothing from them if `incoming`.

        Connections stay open, as if the network lost all packets. An empty set ends the fault.
        """
        self._blocked = frozenset(peers)
        self._blocks_incoming = incoming
        if self._gossip is not None:
            self._gossip.block(peers, incoming=incoming)
        for connection in self._connections:
            self._apply_block(connection)

    def _apply_block(self, connection: Connection) -> None:
        blocked = connection.peer_id in self._blocked
        connection.block(outgoing=blocked, incoming=blocked and self._blocks_incoming)

    def on_dial_refused(self, peer_id: str, address: str) -> None:
        """Tell a member's link that its address has refused a gossip connection, so that a broken link is lost now."""
        link = self._links.get(peer_id)
        if link is not None and not self._closing and link.peer.address == address:
            link.on_dial_refused()

    def links(self) -> tuple[LinkInfo, ...]:
        """Return the state of the link to each other member."""
        return tuple(link.info() for link in self._links.values())

    async def listen(self, host: str, port: int) -> str:
        """Accept connections; each call adds an address. Raises OSError if it cannot be bound."""
        buffer = self._shaper.socket_buffer if self._shaper is not None else None
        listener = await open_listener(host, port, buffer)
        if self._acceptor is None:
            self._acceptor = Acceptor(
                listener,
                self.tls.server,
                self._new_connection,
                self.profile.handshake_s,
                self._refusals,
                buffer,
                self.relayed.forward,
                self._streams.accept,
            )
            self.relayed.adopt = self._acceptor.adopt
        else:
            self._acceptor.add(listener)
        bound = listener.getsockname()
        return join_address(bound[0], bound[1])

    def listen_at_relay(self, relay: str, *, is_host: bool = True) -> None:
        """After `listen`, also meet the other members at the `tessera relay` with this `host:port`."""
        assert self._acceptor is not None
        self.known.shared.add(relay)
        tunnel = _STAY_ATTACHED.require("mesh.relay")(relay, self._identity, self._acceptor.take, self.relayed, is_host)
        self._tunnels.append(asyncio.create_task(tunnel))

    @property
    def relays(self) -> tuple[str, ...]:
        """The address of each `tessera relay` to which it is attached now."""
        return tuple(sorted(self.relayed.tunnels))

    def set_members(self, members: Mapping[str, Peer]) -> list[str]:
        """See `base.Transport.set_members`."""
        assert not self._closing
        self.asides.envelopes.keep_only(members)
        return self._table.set_members(members)

    async def send(self, peer_id: str, message: object, tensors: Sequence[Array] = (), *, deadline: Deadline) -> int:
        """Queue a message; see `base.Transport.send`."""
        link = self._links.get(peer_id)
        if link is None:
            raise LinkError(peer_id[:8], "the peer is not a member of this run")
        frame = build(self._registry, message, tensors, self._max_payload)
        await link.send(frame, deadline)
        self._sent.add(frame, message)
        return frame.nbytes

    async def close(self) -> None:
        """Send queued messages for at most a second, then close all links. That goes on if a caller is cancelled."""
        if self._closing is None:
            self._table.stop_timer()
            self._closing = asyncio.create_task(self._close())
        await asyncio.shield(self._closing)

    async def _close(self) -> None:
        for tunnel in self._tunnels:
            tunnel.cancel()
            await asyncio.wait([tunnel])
        await self.relayed.close()
        if self._acceptor is not None:
            await self._acceptor.close()
        if self._gossip is not None:
            await self._gossip.close()
        for link in self._links.values():
            link.tell(Goodbye())
        flush = Deadline.after(_FLUSH_S)
        while not (flush.expired or all(link.idle for link in self._links.values())):  # noqa: ASYNC110  (bounded)
            await asyncio.sleep(0.01)
        if self._shaper is not None:
            await self._shaper.drained(flush)
        await self._table.close()
        await self._dialer.close()
        await self._connections.close()
        await self._streams.close()
        self._uplink.close()
        if self._shaper is not None:
            self._shaper.close()

    # Called by links

    def base_hello(self, lane: Lane) -> Hello:
        """Return a hello without session and counts."""
        return self._hello

    def frame_of(self, message: object) -> Frame:
        """Encode a link message."""
        frame = build(self._registry, message)
        self._sent.add(frame, message)
        return frame

    async def dial(self, link: PeerLink, lane: Lane) -> bool:
        """Try once to connect a lane."""
        if link.peer.peer_id in self._blocked:
            await asyncio.sleep(self.profile.handshake_s)
            return False
        return await self._dialer.dial(link, lane)

    def deliver(self, link: PeerLink, message: object, tensors: tuple[Array, ...]) -> None:
        """Pass a message to the owner."""
        self._notifications.message(link.peer, message, tensors)

    def on_aside(self, link: PeerLink, message: Aside | Envelope) -> None:
        """Pass a message of the transport itself to the part that handles it, or an envelope to the router."""
        if isinstance(message, Envelope):
            self.asides.on_envelope(link.peer.peer_id, message)
        elif not link.closed:
            self._take_aside(link.peer, message)

    def _take_aside(self, sender: Peer, message: Aside) -> None:
        if isinstance(message, Renewal):
            self.on_renewal(message.certificate)
        elif isinstance(message, RelayFull):
            self._table.on_full(sender.peer_id)
        elif not isinstance(message, LinkGossip):
            self.relayed.on_message(sender, message)
        elif self._gossip is not None:
            self._gossip.on_data(sender.peer_id, message.data)

    def _dial_envelope(self, peer: Peer, envelope: Envelope) -> None:
        if self._gossip is not None:
            self._gossip.pass_on(peer, envelope)

    def peer_up(self, link: PeerLink) -> None:
        """Report that the link is up."""
        self._notifications.up(link.peer)

    def peer_down(self, link: PeerLink, reason: str) -> None:
        """Report that the peer is lost."""
        self._notifications.down(link.peer, reason)

    # Called by connections

    def _new_connection(self, path: Path = Path.DIRECT) -> Connection:
        return Connection(self, self._registry, self.profile.handshake_s, self._shaper, path, self.new_activation)

    def usage_of(self, peer_id: str) -> PeerUsage:
        """Return the account of a peer."""
        return self._usages.of(peer_id)

    def on_connected(self, connection: Connection) -> None:
        """Register a connection whose TLS handshake has succeeded."""
        self._connections.add(connection)

    def upgrade(self, transport: asyncio.Transport) -> None:
        """Hand a connection that a peer has opened for gossip over to the gossip links."""
        if self._gossip is None or self._closing:
            transport.abort()
            return
        connection = self._gossip.accept_connection()
        transport.set_protocol(connection)
        connection.connection_made(transport)

    def on_hello(self, connection: Connection, hello: Hello) -> None:
        """Accept or refuse a connection whose peer has sent its hello.

        If this participant has dialled, the hello answers its own. If the peer has dialled, this side now sends its
        hello, and then perhaps an offer of streams. Both must be written before `link.attach`, which starts the lane's
        messages.
        """
        if connection.peer_id in self._blocked:
            connection.abort("blocked by fault injection")
            return
        dialled_for = self._connections.place_of(connection)  # None unless the connection was dialled here
        dialled_lane = dialled_for[1] if dialled_for is not None else None
        refusal = check_hello(self._hello, hello, connection.peer_id, self._peer_id, self._table.members, dialled_lane)
        link = self._links.get(connection.peer_id)
        if refusal is None and (link is None or self._closing):
            refusal = Refusal(NOT_READY, "the transport is closing")
        if (
            refusal is None
            and link is not None
            and link.is_redundant(connection, hello.lane, dialled=dialled_for is not None)
        ):
            refusal = Refusal(NOT_READY, "there is another connection")
        if refusal is not None or link is None:
            assert refusal is not None
            if refusal.reason != NOT_READY:
                self._refusals.count(refusal.reason, refusal.detail, connection.peer_id)
            connection.send_now(refusal)
            connection.close(refusal.detail)
            return
        if dialled_for is None:
            if connection.is_tunnelled:
                connection.send_now(Tunnelled())
            connection.send_now(link.hello(hello.lane))
            self._connections.assign(connection, link, hello.lane)
        connection.accept(hello, self._max_payload)
        if dialled_for is None and self._may_have_streams(connection):
            self._streams.offer(link, connection)
        # The link's old connection was silent or is being replaced, so the gossip connection may be dead too.
        if self._gossip is not None and (link.is_silent or link.lanes[hello.lane].connection is not None):
            self._gossip.drop_silent(connection.peer_id)
        link.attach(connection)
        if connection.path is Path.RELAYED and not self._closing:
            self._dialer.seek_direct_path(link, hello.lane, connection)

    def _may_have_streams(self, connection: Connection) -> bool:
        """Whether a connection may get parallel streams: a bulk one, not shaped, and direct or via `tessera relay`."""
        hello = connection.hello
        if hello is None or hello.lane is not Lane.BULK:
            return False
        if self._shaper is not None:  # it limits the rate in the event loop, which streams do not pass
            return False
        is_direct = connection.path is Path.DIRECT
        if not (is_direct or connection.is_tunnelled or self.relayed.tunnels):
            return False
        return self.profile.max_streams > 0

    def _on_offer(self, link: PeerLink, connection: Connection, offer: StreamOffer) -> None:
        """Accept the peer's offer of streams for a connection that was dialled here, unless a participant relays it."""
        if not (connection.is_dialled and self._may_have_streams(connection)):
            return
        relay = connection.called_through
        # Streams go where the connection went: to the peer's address, or by further calls through the same relay.
        if relay is None:
            self._streams.on_offer(link, connection, offer)
        elif not relay.peer_id:  # a `tessera relay`; a participant has too few connections and too little uplink
            ipv6 = ":" in (connection.remote_address or ("",))[0]
            call = partial(self.relayed.connect_stream, relay, link.peer, connection.path, ipv6=ipv6)
            self._streams.on_offer(link, connection, offer, call)

    def on_refusal(self, connection: Connection, refusal: Refusal) -> None:
        """Close a connection that the peer refuses, and count that unless the peer is merely not ready."""
        if refusal.reason != NOT_READY:
            detail = f"{connection.peer_id[:8]}: {refusal.reason}: {refusal.detail}"
            self._refusals.count("refused-by-peer", detail, connection.peer_id)
        connection.close(f"refused by the peer: {refusal.reason}")

    def admit(self, connection: Connection, message: object, specs: tuple[TensorSpec, ...]) -> str | None:
        """Ask the owner whether it expects these tensors. Return why not, or None."""
        return self._notifications.admit(connection.peer_id, message, specs)

    def on_frame(self, connection: Connection, message: object, tensors: tuple[Array, ...]) -> None:
        """Pass a received message to its link, or to the stream opener if it is about streams."""
        link = self._connections.link_of(connection)
        if link is None:
            return
        if isinstance(message, StreamOffer):
            self._on_offer(link, connection, message)
        elif isinstance(message, StreamsWanted):
            self._streams.on_wanted(link, message)
        else:
            link.on_message(connection, message, tensors)

    def on_skipped(self, connection: Connection, message: object, reason: str) -> None:
        """Count a message whose tensors were refused as received, so that the link continues after it."""
        detail = f"{type(message).__name__} from {connection.peer_id[:8]}: {reason}"
        self._refusals.count("not-admitted", detail, connection.peer_id)
        if (link := self._connections.link_of(connection)) is not None:
            link.count_received(connection, 0)

    def on_malformed(self, connection: Connection, error: WireError) -> None:
        """Count bytes that are not a frame. The connection closes, and the peer must not send them again."""
        self._refusals.count(error.reason, f"{connection.peer_id[:8]}: {error.detail}", connection.peer_id)
        if (link := self._connections.link_of(connection)) is not None:
            if error.reason == "bad-ack":
                link.end_session(error.detail)
            # Count the malformed message as received, so that the peer skips it. If earlier messages still wait for
            # their payloads, that count would make the peer skip one of those instead.
            elif error.reason != "bad-piece" and not connection.has_undelivered:
                link.count_received(connection, 0)

    def on_bytes(self, connection: Connection, nbytes: int) -> None:
        """Tell the link that its peer has sent bytes."""
        if (link := self._connections.link_of(connection)) is not None:
            link.on_bytes(connection, nbytes)

    def on_writable(self, connection: Connection) -> None:
        """Resume writing on a lane whose socket takes bytes again."""
        if (entry := self._connections.place_of(connection)) is not None:
            link, lane = entry
            link.lanes[lane].pump()

    def on_closed(self, connection: Connection, reason: str) -> None:
        """Forget a closed connection, and tell its link."""
        link = self._connections.link_of(connection)
        self._connections.remove(connection)
        if link is not None:
            logger.debug("a connection to %s closed: %s", link.peer.name, reason)
            link.connection_closed(connection)


class Notifications:
    """Calls the owner of a transport. An error in its handlers is counted, and does not affect the links."""

    def __init__(self, events: TransportEvents, refusals: Refusals) -> None:
        self._events = events
        self._refusals = refusals

    def message(self, peer: Peer, message: object, tensors: tuple[Array, ...]) -> None:
        """Pass on a message."""
        self._call(peer, type(message).__name__, self._events.on_message, message, tensors)

    def up(self, peer: Peer) -> None:
        """Report that the link is up."""
        logger.info("link to %s is up", peer.name)
        self._call(peer, "peer-up", self._events.on_peer_up)

    def down(self, peer: Peer, reason: str) -> None:
        """Report that the peer is lost."""
        logger.warning("link to %s is lost: %s", peer.name, reason)
        self._call(peer, "peer-down", self._events.on_peer_down, f"{peer.name}: {reason}")

    def admit(self, peer_id: str, message: object, specs: tuple[TensorSpec, ...]) -> str | None:
        """Return why tensors are refused, or None. An error refuses them."""
        try:
            return self._events.admit(peer_id, message, specs)
        except Exception:
            logger.exception("the admission check for %s failed", type(message).__name__)
            return "the admission check failed"

    def _call(self, peer: Peer, what: str, handler: Callable[..., None], *details: object) -> None:
        try:
            handler(peer.peer_id, *details)
        except Exception:
            logger.exception("the handler for %s from %s failed", what, peer.name)
            self._refusals.count("handler-failed", f"{what} from {peer.name}", peer.peer_id)
