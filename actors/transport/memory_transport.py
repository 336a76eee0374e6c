"""The transport in memory: the interface and the schema checks of the TCP transport, without sockets.

Messages pass the real encoder and the real parser, so a message that TCP would refuse is refused here, too. Transports
of one process may run in different event loops, as participants of a simulation do.

Tests and simulations use it in place of `TcpTransport`. Each participant has a `MemoryTransport`, and one `MemoryHub`
stands for the network between them. The hub's `LinkConditions` decide the delays, losses and partitions. A *bulk*
message is one of the link's lane for tensors.

A link's state exists twice. `MemoryHub.link_between` says whether it could work now, and a transport's `_up` has what
that transport has noticed. After each change, the hub calls `update_links`, which schedules `_update_link` after the
delay of `notice_s`. A restarted peer is a new `MemoryTransport` with the same id, so these methods compare objects, not
ids.

    send -> _transmit (the delay of the conditions, or the carrier) -> the receiver's take -> _Inbox -> on_message
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from actors.transport.base import TransportEvents
from actors.transport.connections.refusals import Refusals
from actors.transport.gossip.events import GossipEvents
from actors.transport.links.busy_time import SentCounter, TransferTime
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.errors import LinkError, WireError
from actors.transport.wire.frame import MAX_PAYLOAD, Frame, build
from actors.transport.wire.parser import FrameParser
from actors.transport.wire.schema import Lane, MessageRegistry
from actors.transport.wire.values import Array, LinkInfo, LinkState, Peer, SentBytes, TensorSpec

DIAL_S = 2.0
"""A dial to a machine that does not answer ends after this."""
_PREFIX = "tcp:"


class LinkConditions(Protocol):
    """Delays and losses between memory transports, in seconds."""

    def link_arrivals(self, sender: str, receiver: str, nbytes: int, bulk: bool) -> tuple[float, ...]:
        """Return the delays after which a message over a link arrives: none if it is lost, two if it arrives twice.

        Only `bulk` messages wait for earlier ones that are `bulk`, as a link has one connection for each kind.
        """

    def transfer_s(self, sender: str, receiver: str, nbytes: int) -> float:
        """Return how long the bytes of a message take: on the sender's uplink or the receiver's downlink."""

    def gossip_arrivals(self, sender: str, receiver: str) -> tuple[float, ...]:
        """Return the delays after which a gossip message arrives: none if it is lost, two if it arrives twice."""

    def cut(self, one: str, other: str) -> bool:
        """Whether a partition is between two running peers."""

    def notice_s(self, observer: str, peer: str, *, up: bool, vanished: bool) -> float:
        """Return how long after a change the observer notices it.

        Args:
            observer: the peer that notices.
            peer: the other end of the link.
            up: whether the link can form, or is lost.
            vanished: whether the other process ended, so that its machine breaks the connection at once.
        """

    def refuses(self, peer: str) -> bool:
        """Whether the machine of a process that ended refuses connections, instead of not answering."""


BulkCarrier = Callable[[str, str, int, bool, Callable[[float], None]], bool]
"""Carries a bulk message whose arrival depends on later ones, as on a shared link; returns False if it does not.

It gets sender, receiver, bytes, whether the message is a background one, and what to call at the arrival with the
seconds that its bytes have taken.
"""


class PerfectConditions:
    """Implements `LinkConditions` without delays and losses."""

    def link_arrivals(self, sender: str, receiver: str, nbytes: int, bulk: bool) -> tuple[float, ...]:
        """Return one delay of zero: the message arrives once, and at once."""
        return (0.0,)

    def transfer_s(self, sender: str, receiver: str, nbytes: int) -> float:
        """Return zero: bytes take no time."""
        return 0.0

    def gossip_arrivals(self, sender: str, receiver: str) -> tuple[float, ...]:
        """Return one delay of zero: the gossip message arrives once, and at once."""
        return (0.0,)

    def cut(self, one: str, other: str) -> bool:
        """Return False: there are no partitions."""
        return False

    def notice_s(self, observer: str, peer: str, *, up: bool, vanished: bool) -> float:
        """Return zero: every change is noticed at once."""
        return 0.0

    def refuses(self, peer: str) -> bool:
        """Return True: the machine of a process that ended always refuses connections."""
        return True


class MemoryHub:
    """Connects the memory transports of one process, also those of different event loops.

    Args:
        conditions: delays and losses of messages.
        carrier: is offered each bulk message first.
    """

    def __init__(self, conditions: LinkConditions | None = None, carrier: BulkCarrier | None = None) -> None:
        self.carrier = carrier
        self.conditions: LinkConditions = conditions if conditions is not None else PerfectConditions()
        self._transports: dict[str, MemoryTransport] = {}
        self._addresses: dict[str, str] = {}
        """Address -> peer id. A peer keeps its address when it restarts."""
        self.relays: dict[str, Callable[[], str]] = {}
        """Address -> a function that returns the peer who answers there now, or an empty text."""
        self._isolated: set[str] = set()

    def join(self, transport: MemoryTransport) -> str:
        """Register a transport and return its address, which is the same after each restart of the peer."""
        self._transports[transport.peer_id] = transport
        address = self.address_of(transport.peer_id)
        self.changed()
        return address

    def address_of(self, peer_id: str) -> str:
        """Return the address at which a peer listens, or will."""
        known = next((address for address, peer in self._addresses.items() if peer == peer_id), "")
        address = known or f"memory:{len(self._addresses) + 1}"
        self._addresses[address] = peer_id
        return address

    def move(self, peer_id: str) -> None:
        """Let a peer's next process listen at a new address. Nobody listens at its old one any more."""
        self._addresses = {address: "" if peer == peer_id else peer for address, peer in self._addresses.items()}

    def leave(self, transport: MemoryTransport) -> None:
        """Remove a transport that has closed, or whose process has ended."""
        if self._transports.get(transport.peer_id) is transport:
            del self._transports[transport.peer_id]
            self.changed()

    def isolate(self, peer_id: str) -> None:
        """Partition a peer from all others."""
        self._isolated.add(peer_id)
        self.changed()

    def heal(self, peer_id: str) -> None:
        """Undo `isolate`."""
        self._isolated.discard(peer_id)
        self.changed()

    def changed(self) -> None:
        """Let every transport update its links."""
        for transport in list(self._transports.values()):
            transport.update_links()

    def peer_at(self, address: str) -> str:
        """Return the peer id of an address; empty if no peer ever listened there."""
        if address in self.relays:
            return self.relays[address]()
        return self._addresses.get(address, "")

    def process(self, peer_id: str) -> MemoryTransport | None:
        """Return the transport of a peer's running process."""
        return self._transports.get(peer_id)

    def one_way(self, one: str, other: str) -> MemoryTransport | None:
        """Return the transport of `other` if messages from `one` can reach it, otherwise None."""
        sender = self._transports.get(one)
        receiver = self._transports.get(other)
        if sender is None or receiver is None or {one, other} & self._isolated:
            return None
        if sender.blocks_sending_to(other) or receiver.blocks_receiving_from(one):
            return None
        return receiver

    def link_between(self, one: str, other: str) -> MemoryTransport | None:
        """Return the transport of `other` if a link can form: messages pass both ways, and each lists the other."""
        near_end = self.one_way(other, one)
        far_end = self.one_way(one, other)
        if near_end is None or far_end is None:
            return None
        if not (near_end.knows(other) and far_end.knows(one)) or self.conditions.cut(one, other):
            return None
        return far_end


class MemoryGossip:
    """Implements `GossipTransport`: best effort, like the real one. The end of a process breaks its connections.

    Args:
        peer_id: of the owner.
        hub: the network.
        events: called with each event.
        loop: the event loop of the owner's process.
    """

    def __init__(self, peer_id: str, hub: MemoryHub, events: GossipEvents, loop: asyncio.AbstractEventLoop) -> None:
        self._peer_id = peer_id
        self._hub = hub
        self._events = events
        self._loop = loop
        self._linked: set[str] = set()
        """Peers with a connection to this process."""

    def send(self, peer_id: str, addresses: tuple[str, ...], data: bytes) -> None:
        """Send to a peer. The address appears only in `on_gossip_unreachable`."""
        self._carry(peer_id, peer_id, addresses[0] if addresses else "", data)

    def contact(self, address: str, data: bytes) -> None:
        """Send to the peer that listens at an address."""
        self._carry("", self._hub.peer_at(address.removeprefix(_PREFIX)), address, data)

    def _carry(self, known_as: str, peer_id: str, address: str, data: bytes) -> None:
        """Deliver gossip to `peer_id`. A failure is reported for `known_as`, which is empty for `contact`."""
        conditions = self._hub.conditions
        other = self._hub.process(peer_id)
        if other is None:
            self._unreachable(known_as, peer_id, address)
        elif peer_id != self._peer_id and self._hub.one_way(self._peer_id, peer_id) is not None:
            for delay in conditions.gossip_arrivals(self._peer_id, peer_id):
                other.loop.call_later(delay, other.take_gossip, self._peer_id, bytes(data))

    def _unreachable(self, known_as: str, peer_id: str, address: str) -> None:
        """Report a failed dial: a refusal after one round trip, and silence after `DIAL_S`."""
        refused = not peer_id or self._hub.conditions.refuses(peer_id)
        arrivals = self._hub.conditions.gossip_arrivals(self._peer_id, peer_id) if peer_id else (0.0,)
        if refused and not arrivals:
            return  # the partition drops the dial or the refusal
        after = 2 * arrivals[0] if refused else DIAL_S
        self._loop.call_later(after, self._events.on_gossip_unreachable, known_as, address, refused)

    def take(self, peer_id: str, data: bytes) -> None:
        """Deliver a message that has arrived, and note on both sides that a connection to its sender is open."""
        other = self._hub.process(peer_id)
        if other is not None:
            self._linked.add(peer_id)
            other.gossip.add(self._peer_id)
        self._events.on_gossip(peer_id, data)

    def add(self, peer_id: str) -> None:
        """Note that a connection to a peer is open."""
        self._linked.add(peer_id)

    def broken_for_all(self) -> None:
        """Break all connections because this process has ended. Peers behind a partition do not notice it."""
        for peer_id in sorted(self._linked):
            other = self._hub.one_way(self._peer_id, peer_id)
            arrivals = self._hub.conditions.gossip_arrivals(self._peer_id, peer_id)
            if other is not None and arrivals:
                other.loop.call_later(arrivals[0], other.gossip.broken, self._peer_id)
        self._linked.clear()

    def broken(self, peer_id: str) -> None:
        """Report that the connection to a peer broke, if there was one."""
        if peer_id in self._linked:
            self._linked.discard(peer_id)
            self._events.on_gossip_broken(peer_id)


class _NoGossip:
    """Implements `GossipEvents` for an owner that needs no gossip."""

    def on_gossip(self, peer_id: str, data: bytes) -> None:
        """Ignored."""

    def on_gossip_broken(self, peer_id: str) -> None:
        """Ignored."""

    def on_gossip_unreachable(self, peer_id: str, address: str, refused: bool) -> None:
        """Ignored."""


class _Inbox:
    """Parses the frames from one process of a peer."""

    def __init__(self, owner: MemoryTransport, peer_id: str, registry: MessageRegistry) -> None:
        self.received_bytes = 0
        self.arriving_s = 0.0
        self._owner = owner
        self._peer_id = peer_id
        self._parser = FrameParser(registry, self, MAX_PAYLOAD)

    def take(self, buffers: Sequence[memoryview]) -> None:
        """Parse all bytes of a frame."""
        for buffer in buffers:
            self.received_bytes += len(buffer)
            self._parser.feed(buffer)

    def admit(self, message: object, specs: tuple[TensorSpec, ...]) -> str | None:
        """Ask the owner."""
        return self._owner.events.admit(self._peer_id, message, specs) if specs else None

    def on_frame(self, message: object, tensors: tuple[Array, ...]) -> None:
        """Deliver a parsed message."""
        self._owner.events.on_message(self._peer_id, message, tensors)

    def on_skipped(self, message: object, reason: str) -> None:
        """Count a message whose tensors were refused."""
        detail = f"{type(message).__name__} from {self._peer_id[:8]}: {reason}"
        self._owner.refusals.count("not-admitted", detail, self._peer_id)


class MemoryTransport:
    """Implements `base.Transport`, and `MeshTransport` where it carries gossip.

    Args:
        peer_id: of the owner.
        hub: the network.
        registry: the kinds of messages.
        events: called with each event of a link.
        gossip: called with each event of gossip; None for an owner that needs none.
    """

    def __init__(
        self,
        peer_id: str,
        hub: MemoryHub,
        registry: MessageRegistry,
        events: TransportEvents,
        gossip: GossipEvents | None = None,
    ) -> None:
        self.events = events
        self.refusals = Refusals(events.on_refused)
        self.loop = asyncio.get_running_loop()
        """The event loop of the owner's process."""
        self.peer_id = peer_id
        self._hub = hub
        self._registry = registry
        self.gossip = MemoryGossip(peer_id, hub, gossip if gossip is not None else _NoGossip(), self.loop)
        self._sent = SentCounter()
        self._uploaded_at = 0.0
        """When the last bulk message will have left the simulated uplink."""
        self.transfers = TransferTime()
        self._members: dict[str, Peer] = {}
        self._up: dict[str, MemoryTransport] = {}
        """Peers with a link -> the process at its other end."""
        self._sent_to: dict[str, int] = {}
        self._held_up: dict[str, list[tuple[Frame, list[memoryview]]]] = {}
        """What was sent into a partition. As over TCP, it arrives after the heal, unless the link is lost first."""
        self._inboxes: dict[str, _Inbox] = {}
        self._pending_changes: dict[str, tuple[MemoryTransport | None, MemoryTransport | None]] = {}
        """Changes that are not noticed yet: peer -> (process that can be reached, process with a link)."""
        self._blocked: frozenset[str] = frozenset()
        self._blocks_incoming = False

    @property
    def sent(self) -> SentBytes:
        """Cumulative bytes by purpose."""
        return self._sent.snapshot()

    @property
    def refused(self) -> dict[str, int]:
        """Reason -> number of refusals."""
        return self.refusals.counts

    async def listen(self, host: str, port: int) -> str:
        """Register with the hub; host and port are ignored."""
        return self._hub.join(self)

    # Members and links

    def set_members(self, members: Mapping[str, Peer]) -> Sequence[str]:
        """Keep links to members that list this one, too. None is on standby."""
        self._members = {peer_id: peer for peer_id, peer in members.items() if peer_id != self.peer_id}
        self._up = {peer_id: other for peer_id, other in self._up.items() if peer_id in self._members}
        self._held_up = {peer_id: frames for peer_id, frames in self._held_up.items() if peer_id in self._up}
        self._hub.changed()
        return ()

    def knows(self, peer_id: str) -> bool:
        """Whether that peer is a member."""
        return peer_id in self._members

    def block(self, peers: set[str], *, incoming: bool = True) -> None:
        """Fault injection: drop messages to these peers, and from them if `incoming`. An empty set ends the fault."""
        self._blocked = frozenset(peers)
        self._blocks_incoming = incoming
        self._hub.changed()

    def blocks_sending_to(self, peer_id: str) -> bool:
        """Whether `block` drops messages to a peer."""
        return peer_id in self._blocked

    def blocks_receiving_from(self, peer_id: str) -> bool:
        """Whether `block` drops messages from a peer."""
        return self._blocks_incoming and peer_id in self._blocked

    def on_dial_refused(self, peer_id: str, address: str) -> None:
        """Report the loss of the link at once if the peer's process has ended, since its machine has refused gossip."""
        if self._hub.process(peer_id) is None:
            self._update_link(peer_id)

    def update_links(self) -> None:
        """Schedule the changes of links that this transport will notice."""
        for peer_id in self._members:
            reachable = self._hub.link_between(self.peer_id, peer_id)
            linked = self._up.get(peer_id)
            if reachable is linked:
                self._retransmit(peer_id)
            elif self._pending_changes.get(peer_id) != (reachable, linked):
                self._pending_changes[peer_id] = (reachable, linked)
                vanished = linked is not None and self._hub.process(peer_id) is not linked
                up = reachable is not None and linked is None
                after = self._hub.conditions.notice_s(self.peer_id, peer_id, up=up, vanished=vanished)
                self.loop.call_later(after, self._update_link, peer_id)

    def _update_link(self, peer_id: str) -> None:
        """Report a peer that is up or lost."""
        self._pending_changes.pop(peer_id, None)
        peer = self._members.get(peer_id)
        linked = self._up.get(peer_id)
        reachable = self._hub.link_between(self.peer_id, peer_id)
        if peer is None or reachable is linked:
            return
        if linked is not None:
            del self._up[peer_id]
            self._inboxes.pop(peer_id, None)
            self._held_up.pop(peer_id, None)
            self.events.on_peer_down(peer_id, f"{peer.name}: the connection broke")
        if reachable is not None:
            self._up[peer_id] = reachable
            self.events.on_peer_up(peer_id)

    # Messages

    async def send(self, peer_id: str, message: object, tensors: Sequence[Array] = (), *, deadline: Deadline) -> int:
        """Hand a message to the network; see `base.Transport.send`."""
        if peer_id not in self._members:
            raise LinkError(peer_id[:8], "the peer is not a member of this run")
        frame = build(self._registry, message, tensors)
        if peer_id not in self._up or self._hub.one_way(self.peer_id, peer_id) is None:
            raise LinkError(self._members[peer_id].name, f"the peer is lost; {frame.kind.kind} was not sent")
        self._sent.add(frame, message)
        self._sent_to[peer_id] = self._sent_to.get(peer_id, 0) + frame.nbytes
        self._retransmit(peer_id)
        takes_time = self._transmit(peer_id, frame, [memoryview(bytes(buffer)) for buffer in frame.buffers])
        if tensors and not takes_time:
            self._count_upload(peer_id, frame.nbytes, 0.0)
        return frame.nbytes

    def _retransmit(self, peer_id: str) -> None:
        for frame, copies in self._held_up.pop(peer_id, ()):
            self._transmit(peer_id, frame, copies)

    def _transmit(self, peer_id: str, frame: Frame, copies: list[memoryview]) -> bool:
        """Schedule the arrival of a frame, and return whether its bytes take time."""
        other = self._up[peer_id]
        conditions = self._hub.conditions
        bulk = frame.kind.lane is Lane.BULK
        seconds = conditions.transfer_s(self.peer_id, peer_id, frame.nbytes) if bulk else 0.0
        if bulk and (carrier := self._hub.carrier) is not None:

            def arrived(carried_s: float) -> None:
                self.loop.call_soon(self._count_upload, peer_id, frame.nbytes, max(seconds, carried_s))
                other.loop.call_soon(other.take, self, copies, max(seconds, carried_s))

            if carrier(self.peer_id, peer_id, frame.nbytes, frame.kind.background, arrived):
                return True
        delays = conditions.link_arrivals(self.peer_id, peer_id, frame.nbytes, bulk)
        if not delays and conditions.cut(self.peer_id, peer_id):
            self._held_up.setdefault(peer_id, []).append((frame, copies))
        for delay in delays:
            other.loop.call_later(delay, other.take, self, copies, seconds)
            if seconds:
                now = self.loop.time()  # it may wait for the receiver's downlink after it has left
                self._uploaded_at = min(now + delay, max(now, self._uploaded_at) + seconds)
                self.loop.call_at(self._uploaded_at, self._count_upload, peer_id, frame.nbytes, seconds)
        return bool(seconds)

    def _count_upload(self, peer_id: str, nbytes: int, seconds: float) -> None:
        self.transfers.add_upload(peer_id, nbytes, self.loop.time() - seconds, self.loop.time())

    def take(self, sender: MemoryTransport, buffers: Sequence[memoryview], transfer_s: float) -> None:
        """Parse and deliver a frame that has arrived. Drop it if the link belongs to another process of the peer."""
        peer_id = sender.peer_id
        if self._up.get(peer_id) is not sender:
            self._update_link(peer_id)
        if self._up.get(peer_id) is not sender or self._hub.one_way(peer_id, self.peer_id) is None:
            return
        if peer_id not in self._inboxes:
            self._inboxes[peer_id] = _Inbox(self, peer_id, self._registry)
        inbox = self._inboxes[peer_id]
        inbox.arriving_s += transfer_s
        now = self.loop.time()
        self.transfers.add_download(peer_id, sum(map(len, buffers)), now - transfer_s, now)
        try:
            inbox.take(buffers)
        except WireError as error:
            del self._inboxes[peer_id]
            self.refusals.count(error.reason, f"{peer_id[:8]}: {error.detail}", peer_id)

    def take_gossip(self, peer_id: str, data: bytes) -> None:
        """Deliver a gossip message, unless this process has ended meanwhile."""
        if self._hub.process(self.peer_id) is self:
            self.gossip.take(peer_id, data)

    def links(self) -> tuple[LinkInfo, ...]:
        """Return the state of the link to each other member."""
        inboxes = {peer_id: (inbox.received_bytes, inbox.arriving_s) for peer_id, inbox in self._inboxes.items()}
        return tuple(
            LinkInfo(
                peer_id,
                peer.name,
                peer_id in self._up,
                0.0 if peer_id in self._up else None,
                self._sent_to.get(peer_id, 0),
                received,
                0,
                arriving_s,
                LinkState.DIRECT if peer_id in self._up else LinkState.BROKEN,
            )
            for peer_id, peer in self._members.items()
            for received, arriving_s in [inboxes.get(peer_id, (0, 0.0))]
        )

    # Closing

    async def close(self) -> None:
        """Leave the hub after sent messages have been delivered."""
        await asyncio.sleep(0)
        self._members = {}
        self._hub.leave(self)

    def vanish(self) -> None:
        """Leave the hub as if the owner's process had ended abruptly."""
        self.gossip.broken_for_all()
        self._hub.leave(self)
