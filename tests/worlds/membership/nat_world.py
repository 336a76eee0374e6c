"""A large gossip mesh in which most members are behind routers, so that their messages pass through relays."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Container, Iterable
from functools import lru_cache, partial
from typing import Any, NamedTuple

from actors.membership.membership import Membership
from actors.membership.state.events import Changed, Hint, Received, Send, Tick
from actors.membership.state.messages import Message
from actors.membership.state.profile import MembershipProfile
from actors.transport.connections.profile import LinkProfile
from actors.transport.overlay.kept_links import KeptLinks, overlay_of
from actors.transport.overlay.rings import MAX_RING_HOPS, relays_of_a_home
from actors.transport.overlay.routes import Hop, Overlay
from orchestrator.testing.home import DOWN
from tests.worlds.membership.world import MembershipWorld, size_of
from tests.worlds.nodes import Node

CONNECT_S = 1.0
"""Until the link to a new relay is up."""

# As for idle links of the profile `wan`; the last until one that never forms is lost.
PING_S = 8.0
SILENT_S = 13.0
LOST_S = 25.0
DIALLED_S = 28.0

REVIEW_S = 1.0
"""Between two times that a relay counts its links."""
ENVELOPE_BYTES = 340
_overlay = lru_cache(256)(overlay_of)


class _SentEnvelope(NamedTuple):
    """What all copies of an envelope have in common."""

    sender: str
    to: str
    message: Message
    nbytes: int
    seen_by: Counter[str]


class NatWorld(MembershipWorld):
    """Each member routes and keeps links by its own view, with the code of real participants.

    Links are not simulated in detail, and have no limit of bandwidth.

    Args:
        seed: replays everything.
        nodes: members.
        profile: their timing.
        public: numbers of the members that have an address.
        max_links: of a member.
    """

    def __init__(
        self,
        seed: int,
        nodes: int,
        profile: MembershipProfile,
        public: Container[int],
        max_links: int = LinkProfile.max_links,
    ) -> None:
        self._public = public
        self._max_links = max_links
        super().__init__(seed, nodes, profile)
        self.public = frozenset(peer for peer, node in self.nodes.items() if node.core.record.addresses)
        self._kept = {peer: KeptLinks(peer, max_links, self.kernel.rng) for peer in self.nodes}
        self._overlays: dict[str, Overlay] = {}
        self._permanent: defaultdict[str, set[str]] = defaultdict(set)
        self._working: defaultdict[str, set[str]] = defaultdict(set)
        self._up_at: defaultdict[str, dict[str, float]] = defaultdict(dict)
        """Member -> those to which either side wants a link -> from when it is up."""
        self._silent: defaultdict[str, set[str]] = defaultdict(set)
        self._heard_at: dict[tuple[str, str], float] = {}
        self._died_at: dict[str, float] = {}
        self.neighbours: defaultdict[str, set[str]] = defaultdict(set)
        """With whom each member has ever had a connection."""
        self.forwarded: Counter[str] = Counter()
        """Bytes that each relay has passed on."""
        self.dialled: Counter[str] = Counter()
        """Envelopes that each member has sent without a link."""
        self.falsely_dead: set[str] = set()
        for node in self.nodes.values():
            self._choose_overlay(node, self.public)
            self._choose_links(node.peer, after_s=0.0)
        self.kernel.after(REVIEW_S, self._review)

    def address_of(self, number: int) -> str:
        """Return the address of a member; empty behind a router."""
        return super().address_of(number) if number in self._public else ""

    # Links

    def relays_of(self, peer: str) -> list[str]:
        """Return the relays to which a member's links are up."""
        return [relay for relay in sorted(self._permanent[peer]) if self._is_linked(peer, relay)]

    def links_of(self, peer: str) -> list[str]:
        """Return the members to which this one has a link, or makes one."""
        return [other for other in self._up_at[peer] if self._knows(peer, other)]

    def work(self, pairs: Iterable[tuple[int, int]]) -> None:
        """From now on, these pairs of members, by their numbers, use a link."""
        peers = list(self.nodes)
        for one, other in ((peers[first], peers[second]) for first, second in pairs):
            self._working[one].add(other)
            self._working[other].add(one)
            self._update_link(one, other, CONNECT_S)

    def note_change(self, node: Node[Membership], change: Changed) -> None:
        """Choose the relays again."""
        super().note_change(node, change)
        if change.what == "dead" and self.nodes[change.peer].condition not in DOWN:
            self.falsely_dead.add(change.peer)
        if change.what in ("joined", "back", "dead", "left"):
            before = self._overlays[node.peer]
            is_public = change.peer in self.public
            self._choose_overlay(node, self.public & {node.peer, *node.core.live} if is_public else before.public)
            if self._overlays[node.peer] is not before:
                self._choose_links(node.peer)

    def _choose_overlay(self, node: Node[Membership], public: frozenset[str]) -> None:
        """Members with the same view of the relays share an overlay, which saves most of the time."""
        members = len(node.core.live) + 1
        if members - 1 <= self._max_links:
            members = 0
        else:  # the most or the fewest members that have this overlay
            is_scarce = relays_of_a_home(members, len(public)) < relays_of_a_home(0, 0)
            members = len(self.nodes) if is_scarce else self._max_links + 2
        self._overlays[node.peer] = _overlay(public, members, self._max_links, str)

    def _choose_links(self, peer: str, *silent: str, after_s: float = CONNECT_S) -> None:
        self._silent[peer].update(silent)
        before = self._permanent[peer]
        self._permanent[peer] = self._kept[peer].permanent(self._overlays[peer], self._silent[peer])
        for other in sorted(before ^ self._permanent[peer]):
            self._update_link(peer, other, after_s)

    def _update_link(self, one: str, other: str, after_s: float) -> None:
        is_wanted = other in self._working[one] or other in self._permanent[one] or one in self._permanent[other]
        for here, there in ((one, other), (other, one)):
            if not is_wanted:
                self._up_at[here].pop(there, None)
            elif there not in self._up_at[here]:
                self._up_at[here][there] = self.now + after_s
                if there in self._died_at:
                    self._lose(self.nodes[here], there, DIALLED_S, DIALLED_S)

    def _review(self) -> None:
        self.kernel.after(REVIEW_S, self._review)
        for peer in (node.peer for node in self.up()):
            refused = []
            if peer in self.public:
                used_at = {one: self.now if one in self._working[peer] else -math.inf for one in self.links_of(peer)}
                refused = self._kept[peer].surplus(self._overlays[peer], used_at, self._silent[peer], self.now).refused
            if self._kept[peer].expire(self.now) or refused:
                self._choose_links(peer)
            for other in refused:
                self.kernel.after(self.network.quality.delay_s, self._hear_full, other, peer)

    def _hear_full(self, peer: str, relay: str) -> None:
        if self.nodes[peer].condition in DOWN or relay not in self._permanent[peer]:
            return
        if self._kept[peer].on_full(self._overlays[peer], relay, partial(self._quiet_s, peer), self.now):
            self._choose_links(peer)

    def crash(self, node: Node[Membership], *, machine: bool = False) -> None:
        """The links to a dead member become silent, and are then lost."""
        super().crash(node, machine=machine)
        self._died_at[node.peer] = self.now
        for other in self._up_at[node.peer]:
            self._lose(self.nodes[other], node.peer, SILENT_S, LOST_S)

    def _lose(self, node: Node[Membership], dead: str, silent_s: float, lost_s: float) -> None:
        if node.condition not in DOWN:
            self.kernel.after(silent_s, self._choose_links, node.peer, dead)
            self.kernel.after(lost_s, self.deliver, node, node.generation, Hint(dead, "its link is lost"))

    def _quiet_s(self, here: str, other: str) -> float:
        if not self._is_linked(here, other):
            return math.inf
        until = self._died_at.get(other, self.now)
        pinged_at = until - (until - self._up_at[here][other] + int(here[:2], 16)) % PING_S
        return self.now - max(self._heard_at.get((here, other), 0.0), pinged_at)

    def _knows(self, one: str, other: str) -> bool:
        core = self.nodes[one].core
        return one == other or (other in core.records and other not in core.departed)

    def _is_linked(self, one: str, other: str) -> bool:
        """A link to a machine that has lost power looks intact until it is lost, or gossip finds it dead."""
        since = self._up_at[one].get(other, math.inf)
        died_at = self._died_at.get(other, math.inf)
        is_up = since <= min(self.now, died_at) and self.now < died_at + LOST_S
        return is_up and self._knows(one, other) and self._knows(other, one)

    # Messages

    def _next_tick(self, node: Node[Membership]) -> Tick:
        if len(node.core.live) <= self._max_links:
            return Tick()
        here = node.peer
        silent = self._silent[node.peer]
        return Tick([peer for peer, since in self._up_at[here].items() if since <= self.now and peer not in silent])

    def perform(self, node: Node[Membership], effect: Any) -> None:
        """Send through relays, unless a connection can be made directly, or has been."""
        if type(effect) is not Send:
            super().perform(node, effect)
            return
        here = node.peer
        to = effect.peer
        if to in node.linked or (to in self.public and self._dials(here, to)):
            self._connect(here, to)
            super().perform(node, effect)
        else:
            sent = _SentEnvelope(here, to, effect.message, size_of(effect.message), Counter())
            self._pass_on(node, here, sent, "", MAX_RING_HOPS)

    def _dials(self, here: str, to: str) -> bool:
        if self._is_linked(here, to):
            return False
        if here in self.public or not self._knows(here, to):
            return True
        return not self._overlays[here].answering_relays(here, partial(self._quiet_s, here))

    def _pass_on(self, node: Node[Membership], source: str, sent: _SentEnvelope, via: str, hops_left: int) -> None:
        here = node.peer
        overlay = self._overlays[node.peer]
        self._heard_at[here, source] = self.now
        sent.seen_by[here] += 1
        if node.condition in DOWN or sent.seen_by[here] > (1 if here == sent.to else overlay.max_passes):
            return
        if not (self._knows(here, sent.sender) and self._knows(here, sent.to)):
            return
        if here == sent.to:
            self.deliver(node, node.generation, Received(sent.sender, sent.message))
        elif hops_left:
            quiet_s = partial(self._quiet_s, here)
            for hop in overlay.route(here, sent.to, via, self._up_at[here], quiet_s, self.kernel.rng):
                self._send_copy(here, hop, sent, hops_left - 1)

    def _send_copy(self, here: str, hop: Hop, sent: _SentEnvelope, hops_left: int) -> None:
        self._connect(here, hop.peer)
        self.dialled[here] += not self._is_linked(here, hop.peer)
        if here != sent.sender:
            self.forwarded[here] += sent.nbytes + ENVELOPE_BYTES
        for at in self.network.arrivals(self.now, here, hop.peer):
            self.kernel.at(at, self._pass_on, self.nodes[hop.peer], here, sent, hop.via, hops_left)

    def _connect(self, one: str, other: str) -> None:
        self.neighbours[one].add(other)
        self.neighbours[other].add(one)
