"""The transport in memory: the interface and the schema checks of the TCP transport, without sockets.

Messages pass the real encoder and the real parser, so a message that TCP would refuse is refused here, too. Transports
of one process may run in different event loops, as participants of a simulation do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Protocol

from actors.transport.base import TransportEvents
from actors.transport.connections.refusals import Refusals
from actors.transport.gossip.gossip_links import GossipEvents
from actors.transport.links.busy_time import TransferTime
from actors.transport.links.byte_counter import SentCounter
from actors.transport.memory.memory_gossip import MemoryGossip
from actors.transport.memory.memory_hub import MemoryHub, MemoryPeer
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.errors import LinkError, WireError
from actors.transport.wire.frame import MAX_PAYLOAD, build
from actors.transport.wire.parser import FrameParser
from actors.transport.wire.schema import Lane, MessageRegistry
from actors.transport.wire.values import Array, LinkInfo, LinkState, Peer, SentBytes, TensorSpec


class _NoGossip:
    """Implements `GossipEvents` for an owner that needs no gossip."""

    def on_gossip(self, peer_id: str, data: bytes) -> None:
        """Ignored."""

    def on_gossip_broken(self, peer_id: str) -> None:
        """Ignored."""

    def on_gossip_unreachable(self, peer_id: str, address: str, refused: bool) -> None:
        """Ignored."""


class _Owner(Protocol):
    """What an inbox needs from its transport."""

    @property
    def events(self) -> TransportEvents:
        """Receives messages."""

    @property
    def refusals(self) -> Refusals:
        """Counts refusals."""


class _Inbox:
    """Parses the frames from one process of a peer."""

    def __init__(self, owner: _Owner, peer_id: str, registry: MessageRegistry) -> None:
        self.received_bytes = 0
        self.arriving_s = 0.0
        self._owner, self._peer_id = owner, peer_id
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
        """A message arrived."""
        self._owner.events.on_message(self._peer_id, message, tensors)

    def on_skipped(self, message: object, reason: str) -> None:
        """A message arrived whose tensors were refused."""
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
        self._peer_id, self._hub, self._registry = peer_id, hub, registry
        self._gossip = MemoryGossip(peer_id, hub, gossip if gossip is not None else _NoGossip(), self.loop)
        self._sent = SentCounter()
        self.transfers = TransferTime()
        self._members: dict[str, Peer] = {}
        self._up: dict[str, MemoryPeer] = {}
        """Peers with a link -> the process at its other end."""
        self._sent_to: dict[str, int] = {}
        self._inboxes: dict[str, _Inbox] = {}
        self._pending_changes: dict[str, tuple[MemoryPeer | None, MemoryPeer | None]] = {}
        """Changes that are not noticed yet: peer -> (process that can be reached, process with a link)."""
        self._blocked: frozenset[str] = frozenset()
        self._blocks_incoming = False

    @property
    def peer_id(self) -> str:
        """Hex of this participant's public key."""
        return self._peer_id

    @property
    def sent(self) -> SentBytes:
        """Cumulative bytes by purpose."""
        return self._sent.snapshot()

    @property
    def refused(self) -> dict[str, int]:
        """Reason -> number of refusals."""
        return self.refusals.counts

    @property
    def gossip(self) -> MemoryGossip:
        """Links for gossip."""
        return self._gossip

    async def listen(self, host: str, port: int) -> str:
        """Register with the hub; host and port are ignored."""
        return self._hub.join(self)

    # Members and links

    def set_members(self, members: Mapping[str, Peer]) -> Sequence[str]:
        """Keep links to members that list this one, too. None is on standby."""
        self._members = {peer_id: peer for peer_id, peer in members.items() if peer_id != self._peer_id}
        self._up = {peer_id: other for peer_id, other in self._up.items() if peer_id in self._members}
        self._hub.changed()
        return ()

    def knows(self, peer_id: str) -> bool:
        """Whether that peer is a member."""
        return peer_id in self._members

    def block(self, peers: set[str], *, incoming: bool = True) -> None:
        """Fault injection: drop messages to these peers, and from them if `incoming`. An empty set ends the fault."""
        self._blocked, self._blocks_incoming = frozenset(peers), incoming
        self._hub.changed()

    def blocks_sending_to(self, peer_id: str) -> bool:
        """Whether `block` drops messages to a peer."""
        return peer_id in self._blocked

    def blocks_receiving_from(self, peer_id: str) -> bool:
        """Whether `block` drops messages from a peer."""
        return self._blocks_incoming and peer_id in self._blocked

    def on_dial_refused(self, peer_id: str, address: str) -> None:
        """The peer's machine refused a gossip connection: a broken link to it is lost at once."""
        if self._hub.process(peer_id) is None:
            self._update_link(peer_id)

    def update_links(self) -> None:
        """Schedule the changes of links that this transport will notice."""
        for peer_id in self._members:
            reached, had = self._hub.link_between(self._peer_id, peer_id), self._up.get(peer_id)
            if reached is not had and self._pending_changes.get(peer_id) != (reached, had):
                self._pending_changes[peer_id] = (reached, had)
                vanished = had is not None and self._hub.process(peer_id) is not had
                up = reached is not None and had is None
                after = self._hub.conditions.notice_s(self._peer_id, peer_id, up=up, vanished=vanished)
                self.loop.call_later(after, self._update_link, peer_id)

    def _update_link(self, peer_id: str) -> None:
        """Report a peer that is up or lost."""
        self._pending_changes.pop(peer_id, None)
        peer, had = self._members.get(peer_id), self._up.get(peer_id)
        reached = self._hub.link_between(self._peer_id, peer_id)
        if peer is None or reached is had:
            return
        if had is not None:
            del self._up[peer_id]
            self._inboxes.pop(peer_id, None)
            self.events.on_peer_down(peer_id, f"{peer.name}: the connection broke")
        if reached is not None:
            self._up[peer_id] = reached
            self.events.on_peer_up(peer_id)

    # Messages

    async def send(self, peer_id: str, message: object, tensors: Sequence[Array] = (), *, deadline: Deadline) -> int:
        """Hand a message to the network; see `base.Transport.send`."""
        if peer_id not in self._members:
            raise LinkError(peer_id[:8], "the peer is not a member of this run")
        frame = build(self._registry, message, tensors)
        other = self._up.get(peer_id)
        if other is None or self._hub.one_way(self._peer_id, peer_id) is None:
            raise LinkError(self._members[peer_id].name, f"the peer is lost; {frame.kind.kind} was not sent")
        self._sent.add(frame, message)
        self._sent_to[peer_id] = self._sent_to.get(peer_id, 0) + frame.nbytes
        copies = [memoryview(bytes(buffer)) for buffer in frame.buffers]
        conditions, bulk = self._hub.conditions, frame.kind.lane is Lane.BULK
        seconds = conditions.transfer_s(self._peer_id, peer_id, frame.nbytes) if bulk else 0.0
        for delay in conditions.link_arrivals(self._peer_id, peer_id, frame.nbytes, bulk):
            other.loop.call_later(delay, other.take, self, copies, seconds)
            if seconds:
                self.loop.call_later(delay, self._count_upload, peer_id, frame.nbytes, seconds)
        if tensors and not seconds:
            self._count_upload(peer_id, frame.nbytes, 0.0)
        return frame.nbytes

    def _count_upload(self, peer_id: str, nbytes: int, seconds: float) -> None:
        self.transfers.add_upload(peer_id, nbytes, self.loop.time() - seconds, self.loop.time())

    def take(self, sender: MemoryPeer, buffers: Sequence[memoryview], transfer_s: float) -> None:
        """A frame from a peer's process arrived. It is dropped if the link belongs to another process of the peer."""
        peer_id = sender.peer_id
        if self._up.get(peer_id) is not sender:
            self._update_link(peer_id)
        if self._up.get(peer_id) is not sender or self._hub.one_way(peer_id, self._peer_id) is None:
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
        """A gossip message arrived."""
        if self._hub.process(self._peer_id) is self:
            self._gossip.take(peer_id, data)

    def linked(self, peer_id: str) -> None:
        """A gossip connection to a peer is open."""
        self._gossip.add(peer_id)

    def gossip_broken(self, peer_id: str) -> None:
        """The gossip connection to a peer broke."""
        self._gossip.broken(peer_id)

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
        """The owner's process ended abruptly."""
        self._gossip.broken_for_all()
        self._hub.leave(self)
