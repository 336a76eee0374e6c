"""Carries short messages of the transport itself to any member: over its link, or in an envelope through relays.

An *aside* is such a message: gossip, a request to dial, or a renewed certificate, for example. In a large mesh, most
pairs of members have no open link. An aside then travels in a signed *envelope* through *relays*, which are members
with a reachable address; `overlay/` chooses the route. `TcpTransport` calls `tell` to send one, and `on_envelope` for
each that arrives.

A mesh has one of three sizes. In a small one, every pair keeps a link, and no envelope is needed. With
`table.uses_overlay`, only links to relays are kept. With `table.is_crowded`, even a gossip connection to each member
would be too many, so gossip shares the links that are up.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, replace

import msgpack

from actors.transport.connections.messages import LINK_MESSAGES, Aside, Envelope, LinkGossip
from actors.transport.connections.peer_usage import WorkRate
from actors.transport.connections.refusals import Refusals
from actors.transport.link_table import LinkTable
from actors.transport.overlay.routes import MAX_HOPS
from actors.transport.security.identity import Identity, is_signed
from actors.transport.wire.errors import WireError
from actors.transport.wire.values import Peer

MAX_CONTENT = 65 << 10
MIN_GOSSIP = 2
"""Gossip connections that stay open however many links are in use."""
WINDOW = 64
"""The envelope numbers remembered for each sender, against replays. Fewer later envelopes may overtake one."""

# What an envelope costs its sender, in units of `WorkRate`. With less, its flood makes others slow its relay down.
WORK = 10.0
BYTES_PER_WORK = 50


class Envelopes:
    """Signs and checks envelopes. A relay can read, drop or delay one, but cannot change or replay it.

    Args:
        identity: of this participant.
        run_id: of the run.
        max_hops: of an envelope.
    """

    def __init__(self, identity: Identity, run_id: str, max_hops: int = MAX_HOPS) -> None:
        self._identity = identity
        self._run_id = run_id
        self._max_hops = max_hops
        self._number = 0
        self._opened: dict[str, dict[int, int]] = {}
        """Sender -> the highest numbers that have arrived -> how many more times each is admitted."""
        self._work: dict[str, WorkRate] = {}

    def seal(self, to: str, message: Aside) -> Envelope:
        """Return a message of this participant in an envelope."""
        self._number = max(self._number + 1, time.time_ns() // 1000)  # higher than those of an earlier process
        content = LINK_MESSAGES.encode(message)
        unsigned = Envelope(self._identity.peer_id, to, self._number, content, b"", self._max_hops)
        return replace(unsigned, signature=self._identity.sign(self._signed(unsigned)))

    def check(self, envelope: Envelope) -> None:
        """Raise WireError unless the envelope is within the limits of size and hops, and its sender has signed it."""
        if len(envelope.content) > MAX_CONTENT or not 0 <= envelope.hops_left < self._max_hops:
            raise WireError("bad-envelope", "it is too long, or its way is")
        if not is_signed(envelope.sender, self._signed(envelope), envelope.signature):
            raise WireError("bad-envelope", f"{envelope.sender[:8]} has not signed it")

    def admits(self, envelope: Envelope, now: float, times: int = 1, *, from_sender: bool = False) -> bool:
        """Count a checked envelope, and return whether to handle it: False for a replay, or if its sender floods.

        times: how often one envelope is admitted. That is once at its receiver, and may be more often at a relay, since
        the sender sends a copy toward each relay of the receiver.

        from_sender: whether it comes straight from its sender. Only then is a repeat charged to the sender's budget of
        work, since any relay could repeat an envelope.
        """
        admissions_left = self._opened.setdefault(envelope.sender, {})
        number = envelope.number
        is_new = number not in admissions_left
        if is_new and len(admissions_left) == WINDOW:
            if number < (lowest := min(admissions_left)):
                return False
            del admissions_left[lowest]
        if not admissions_left.setdefault(number, times):
            return False
        admissions_left[number] -= 1
        work = self._work.setdefault(envelope.sender, WorkRate())
        if is_new or from_sender:
            if work.spend(0.0, now):  # the sender is over its budget already
                admissions_left[number] = 0
                return False
            work.spend(WORK + len(envelope.content) / BYTES_PER_WORK, now)
        return True

    def keep_only(self, members: Container[str]) -> None:
        """Forget senders that are not members. A sender can then rejoin after its clock was set back."""
        for sender in [sender for sender in self._opened if sender not in members]:
            del self._opened[sender], self._work[sender]

    def _signed(self, envelope: Envelope) -> bytes:
        fields: bytes = msgpack.packb([self._run_id, envelope.to, envelope.number, envelope.content])
        return b"tessera/envelope/1\n" + fields


@dataclass(eq=False, repr=False)
class AsideRouter:
    """Sends, forwards and delivers asides. Delivery is best effort, so senders repeat what matters."""

    table: LinkTable
    """Members and links."""
    envelopes: Envelopes
    """Signs and checks."""
    dial: Callable[[Peer, Envelope], None]
    """Sends an envelope to a member with an address, without a link."""
    deliver: Callable[[Peer, Aside], None]
    """Takes a message for this participant, with its sender."""
    refusals: Refusals
    """Counts what is refused."""

    def __post_init__(self) -> None:
        self._random = random.Random()

    def tell(self, peer_id: str, message: Aside) -> bool:
        """Send a message to a member; return whether there is a way to it."""
        if self.table.is_linked(peer_id):
            self.table.links[peer_id].tell(message)
            return True
        return self.table.uses_overlay and self._pass_on(self.envelopes.seal(peer_id, message))

    def tell_gossip(self, peer_id: str, data: bytes, *, has_address: bool) -> bool:
        """Send gossip to a member, unless a connection to its address is the better way; return whether it was sent."""
        if self.table.is_crowded and self.table.is_linked(peer_id):
            return self.tell(peer_id, LinkGossip(data))
        # Dial a member with an address, unless this participant has none in a large mesh: it then uses its relays.
        if has_address and (not self.table.uses_overlay or self.table.own_id in self.table.overlay.public):
            return False
        if has_address and not self.table.overlay.answering_relays(self.table.own_id, self.table.quiet_s):
            return False  # others may not know this participant, and then take no envelope from it
        return self.tell(peer_id, LinkGossip(data))

    def linked(self) -> list[str]:
        """Return the members that gossip reaches over a link, if it cannot have a connection to all others."""
        return self.table.answering() if self.table.is_crowded else []

    def surplus(self, connected: Sequence[str], most: int) -> list[str]:
        """Return the members whose gossip connections should close, so that at most `most` peers stay connected.

        They are taken from the front of `connected`, among those whose link is on standby. `MIN_GOSSIP` always stay.
        """
        table = self.table
        if not table.is_crowded:
            return []
        unlinked = [peer for peer in connected if peer in table.links and table.links[peer].on_standby]
        return unlinked[: -max(MIN_GOSSIP, most - len(table.active))]

    def on_envelope(self, source: str, envelope: Envelope) -> None:
        """Open an envelope that `source` has passed on, or pass it on."""
        sender = self.table.links.get(envelope.sender)
        if sender is None or source not in self.table.links:
            return
        try:
            self.envelopes.check(envelope)
            from_sender = source == envelope.sender
            source = envelope.sender  # the signature is valid, so further errors are the sender's
            is_for_another = envelope.to != self.table.own_id
            if is_for_another and not envelope.hops_left:  # drop it uncounted, as another copy may get further
                return
            times = self.table.overlay.max_passes if is_for_another else 1
            if not self.envelopes.admits(envelope, asyncio.get_running_loop().time(), times, from_sender=from_sender):
                return
            if is_for_another:
                self._pass_on(envelope)
            elif isinstance(message := LINK_MESSAGES.decode(envelope.content), Aside):
                self.deliver(sender.peer, message)
        except WireError as error:
            self.refusals.count(error.reason, f"an envelope from {source[:8]}: {error.detail}", source)

    def _pass_on(self, envelope: Envelope) -> bool:
        table = self.table
        if envelope.to not in table.links:
            return False
        linked = (link.peer.peer_id for link in table.active if not link.closed)
        hops = table.overlay.route(table.own_id, envelope.to, envelope.via, linked, table.quiet_s, self._random)
        for peer, via in hops:
            link = table.links[peer]
            copy = replace(envelope, hops_left=envelope.hops_left - 1, via=via)
            if link.up:
                link.tell(copy)
            else:
                self.dial(link.peer, copy)
        return bool(hops)
