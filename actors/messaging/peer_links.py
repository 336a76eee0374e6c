"""The links of one participant to the others of its run.

Gossip says which participants there are, and the transport which links are up. From both, the protocol learns which
peers it can work with: `PeerLinks` sends it `PeerUp` and `PeerLost`, and queues its outgoing messages. In a large mesh,
an unused link is on *standby*: it has no connection until a message is sent, and its peer is presumed to be up.

`PeerLost` has two strengths. After `down`, only the link is lost, and it may form again. With `gone`, gossip has
declared the peer dead, has seen it leave, or has long not listed it.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from actors.membership.state.statements import Evidence
from actors.messaging.gossip_driver import GossipDriver, GossipTransport
from actors.messaging.send_queues import SendLimits, SendQueues
from actors.run_events.base import RunEvent
from actors.run_events.participant import MessageDropped
from actors.steps.consensus.commit_record import Traffic
from actors.steps.shared import events
from actors.steps.shared.shard_jobs import Payload
from actors.transport.base import Transport, keeps_link
from actors.transport.wire.values import Array, Peer

log = logging.getLogger("tessera.peers")


class MeshTransport(Transport, Protocol):
    """A transport that also carries gossip."""

    @property
    def gossip(self) -> GossipTransport:
        """Links of the gossip protocol."""

    def on_dial_refused(self, peer_id: str, address: str) -> None:
        """Give up a broken link to the peer at once, because its address has refused a gossip connection."""

    def block(self, peers: set[str], *, incoming: bool = True) -> None:
        """Fault injection: drop everything to (and from) these peers; an empty set heals."""


class PeerLinks:
    """Keeps a link to each participant in the gossip view, from `begin` to `leave`. Everything runs in one event loop.

    Args:
        gossip: knows the participants.
        transport: has the links.
        resolve: returns the tensors of a payload.
        spawn: runs a task until the participant closes.
        tell: takes events for the protocol.
        report: called with events for the user.
        limits: of the send queues.
    """

    def __init__(
        self,
        gossip: GossipDriver,
        transport: MeshTransport,
        resolve: Callable[[Payload], tuple[Array, ...]],
        spawn: Callable[[Coroutine[Any, Any, None]], None],
        tell: Callable[[events.Event], None],
        report: Callable[[RunEvent], None] = lambda event: None,
        limits: SendLimits | None = None,
    ) -> None:
        self._gossip = gossip
        self._transport = transport
        self._tell = tell
        self._queues = SendQueues(transport, resolve, spawn, self._not_sent, self._dropped, limits)
        self._report = report
        self._drops: Counter[str] = Counter()
        """Peer -> messages that were dropped since its link formed."""
        self._peers: dict[str, Peer] = {}
        """Participants to which the transport keeps links."""
        self._up: set[str] = set()
        """Participants whose link is up or on standby."""
        self._presumed: set[str] = set()
        """The participants in `_up` whose link has not formed yet."""
        self._began = self._left = False
        self._counted = Traffic()
        """Bytes that `traffic` has returned already."""

    def begin(self) -> None:
        """Make the links and start reporting them to the protocol. Called when the run begins for this participant."""
        self._began = True
        self._refresh()

    def leave(self) -> None:
        """Close all links for good, because the run continues without this participant."""
        self._left = True
        self._transport.set_members({})

    @property
    def alone(self) -> bool:
        """Whether no participant that serves a stage of the run can be reached."""
        return all(self.stage_of(peer) is None for peer in self._up)

    def stage_of(self, peer_id: str) -> int | None:
        """Return the stage that a peer serves; None if it serves none or is unknown."""
        record = self._gossip.core.records.get(peer_id)
        return record.stage if record is not None and record.stage >= 0 else None

    # Called by gossip

    def view_changed(self, peer_id: str) -> None:
        """Update the links after gossip's view of a participant has changed, and tell the protocol if it is gone."""
        if not self._began:
            return
        member = self._gossip.view.member(peer_id)
        # A new throughput or a suspicion changes no link, and a large mesh has too many of them to refresh for each.
        if (
            member is None
            or not member.takes_part
            or Peer(peer_id, member.name, member.address) != self._peers.get(peer_id)
        ):
            self._refresh()
        departure = self._gossip.core.departed.get(peer_id)
        if departure is not None:
            evidence = "" if departure.statement is None else departure.statement.evidence.name.lower()
            reason = f"gossip reports it dead ({evidence})" if evidence else "it has left the mesh"
            self._queues.drop(peer_id)
            is_refused = departure.statement is not None and departure.statement.evidence is Evidence.REFUSED
            self._tell(events.PeerLost(peer_id, reason, gone=True, said_goodbye=not evidence, is_refused=is_refused))
        elif peer_id in self._up:
            self._tell(self._peer_up(peer_id))

    def _peer_up(self, peer_id: str) -> events.PeerUp:
        peer = self._peers.get(peer_id)
        record = self._gossip.core.records.get(peer_id)
        name = peer.name if peer is not None else ""
        ticket = record.ticket if record is not None else ""
        capacity, group = (record.capacity, record.group) if record is not None else (0, "")
        return events.PeerUp(peer_id, name, ticket, peer_id in self._presumed, capacity, group)

    def _refresh(self) -> None:
        """Keep links to all participants in the view that serve a stage or wait for one."""
        if self._left:
            return
        peers = {
            member.peer_id: Peer(member.peer_id, member.name, member.address)
            for member in self._gossip.view.members
            if member.takes_part
        }
        before = self._peers
        self._peers = peers
        on_standby = self._transport.set_members(peers)
        # The transport closes the link of a peer that has gone or moved without calling `down`, so report those here.
        replaced = {peer for peer, old in before.items() if peer not in peers or not keeps_link(old, peers[peer])}
        for peer_id in sorted(self._up & (replaced | (peers.keys() - before.keys()))):
            self.down(peer_id, "its address has changed" if peer_id in peers else "it is not in the view any more")
        for peer_id in on_standby:
            if peer_id not in self._up and peer_id in self._peers:
                self._up.add(peer_id)
                self._presumed.add(peer_id)
                self._tell(self._peer_up(peer_id))

    # Called by the transport

    def up(self, peer_id: str) -> None:
        """Record that the link to a peer is up, and tell the protocol unless gossip considers the peer gone."""
        self._up.add(peer_id)
        self._presumed.discard(peer_id)
        if peer_id not in self._gossip.core.departed:
            self._tell(self._peer_up(peer_id))

    def down(self, peer_id: str, reason: str) -> None:
        """Drop the queues of a peer whose link is lost, let gossip probe it, and tell the protocol."""
        self._up.discard(peer_id)
        self._presumed.discard(peer_id)
        self._drops.pop(peer_id, None)
        self._queues.drop(peer_id)
        self._gossip.hint(peer_id, f"its link is lost: {reason}")
        self._tell(events.PeerLost(peer_id, reason))

    def on_dial_refused(self, peer_id: str, address: str) -> None:
        """Give up a broken link to a peer at once, because its address (host:port) has refused a gossip connection."""
        self._transport.on_dial_refused(peer_id, address)

    # Called by the protocol

    def send(self, to: str, message: object, payload: Payload) -> None:
        """Queue a message. It is dropped if the link is down: the protocol sends again what matters."""
        if to in self._up:
            self._queues.put(to, message, payload)

    def absent(self, peer_id: str, seconds: float) -> None:
        """Report a voter as gone if gossip does not list it, because gossip will never report its death."""
        if peer_id not in self._peers:
            self._tell(events.PeerLost(peer_id, f"it has not been in the mesh for {seconds:.0f} s", gone=True))

    def _not_sent(self, peer: str, reason: str) -> None:
        """Log that a message was not sent. Nothing else is needed, because `down` reports a lost link."""
        log.debug("%s: %s", peer[:8], reason)

    def _dropped(self, peer: str, reason: str) -> None:
        """Report the first message that is dropped on a link, then the 2nd, 4th, 8th and so on."""
        self._drops[peer] += 1
        if self._drops[peer].bit_count() == 1:
            self._report(MessageDropped(self._gossip.name_of(peer), self._drops[peer], reason))

    def traffic(self) -> Traffic:
        """Return the bytes sent since the last call."""
        sent = self._transport.sent
        before = self._counted
        boundary = {number: total for number, total in sent.boundary.items() if number >= 0}
        # Boundary -1 carries token ids into stage 0. They are counted as control traffic.
        tokens = sum(total for number, total in sent.boundary.items() if number < 0)
        self._counted = Traffic(boundary, sent.averaging, sent.control + tokens)
        return Traffic(
            {number: total - before.boundary.get(number, 0) for number, total in boundary.items()},
            sent.averaging - before.averaging,
            sent.control + tokens - before.control,
        )

    # Fault injection

    def cut_off(self, kept: set[str] | None, *, both: bool) -> None:
        """Drop everything to participants whose names are not in `kept`, with `both` also from them; None heals."""
        known = self._gossip.core.records
        others = {peer for peer, record in known.items() if kept is not None and record.name not in kept}
        self._transport.block(others, incoming=both)
