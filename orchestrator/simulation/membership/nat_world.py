"""A large gossip mesh in which most members are behind routers, so that their messages pass through relays."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Container
from functools import lru_cache, partial
from typing import Any, NamedTuple

from actors.membership.membership import Membership
from actors.membership.state.events import Changed, Hint, Received, Send
from actors.membership.state.messages import Message
from actors.membership.state.profile import MembershipProfile
from actors.transport.overlay.routes import MAX_HOPS, Overlay
from orchestrator.simulation.membership.world import MembershipWorld, size_of
from orchestrator.simulation.world import DOWN, Node

CONNECT_S = 1.0
"""Until the link to a new relay is up."""
SILENT_S, LOST_S = 13.0, 25.0
"""As for idle links of the profile `wan`."""
ENVELOPE_BYTES = 270
_overlay = lru_cache(256)(Overlay)


class _SentEnvelope(NamedTuple):
    """What all copies of an envelope have in common."""

    sender: str
    to: str
    message: Message
    nbytes: int
    seen_by: set[str]


class NatWorld(MembershipWorld):
    """Each member routes by its own view, with the `Overlay` of real participants. Links are not simulated in detail.

    Args:
        seed: replays everything.
        nodes: members.
        profile: their timing.
        public: numbers of the members that have an address.
    """

    def __init__(self, seed: int, nodes: int, profile: MembershipProfile, public: Container[int]) -> None:
        self._public = public
        super().__init__(seed, nodes, profile)
        self.public = frozenset(peer for peer, node in self.nodes.items() if node.core.record.addresses)
        self._overlays = dict.fromkeys(self.nodes, _overlay(self.public))
        self._up_at = {peer: dict.fromkeys(self._overlays[peer].relays_of(peer), 0.0) for peer in self.nodes}
        """Member -> its relays -> from when the link is up."""
        self._silent: defaultdict[str, set[str]] = defaultdict(set)
        self._heard_at: dict[tuple[str, str], float] = {}
        self.neighbours: defaultdict[str, set[str]] = defaultdict(set)
        """With whom each member has ever had a connection."""
        self.forwarded: Counter[str] = Counter()
        """Bytes that each relay has passed on."""
        self.falsely_dead: set[str] = set()

    def address_of(self, number: int) -> str:
        """Return the address of a member; empty behind a router."""
        return super().address_of(number) if number in self._public else ""

    def relays_of(self, peer: str) -> list[str]:
        """Return the relays to which a member's links are up."""
        return [relay for relay in self._up_at[peer] if self._is_linked(peer, relay)]

    def note_change(self, node: Node[Membership], change: Changed) -> None:
        """Choose the relays again."""
        super().note_change(node, change)
        if change.what == "dead" and self.nodes[change.peer].condition not in DOWN:
            self.falsely_dead.add(change.peer)
        if change.peer in self.public and change.what in ("joined", "back", "dead", "left"):
            self._overlays[node.peer] = _overlay(self.public.intersection([node.peer, *node.core.live]))
            self._choose_links(node.peer)

    def _choose_links(self, peer: str, *silent: str) -> None:
        self._silent[peer].update(silent)
        relays = sorted(self._overlays[peer].permanent_links(peer, self._silent[peer]))
        self._up_at[peer] = {relay: self._up_at[peer].get(relay, self.now + CONNECT_S) for relay in relays}

    def crash(self, node: Node[Membership], *, machine: bool = False) -> None:
        """The links to a dead relay become silent, and are then lost."""
        super().crash(node, machine=machine)
        for other in self.nodes.values():
            if node.peer in self._up_at[other.peer]:
                self.kernel.after(SILENT_S, self._choose_links, other.peer, node.peer)
                self.kernel.after(LOST_S, self.deliver, other, other.generation, Hint(node.peer, "its link is lost"))

    def perform(self, node: Node[Membership], effect: Any) -> None:
        """Send through relays, unless a connection can be made directly, or has been."""
        if type(effect) is not Send:
            super().perform(node, effect)
            return
        here, to = node.peer, effect.peer
        has_relay = self._overlays[here].answering_relays(here, partial(self._quiet_s, here))
        dials = here in self.public or not self._knows(here, to) or not has_relay
        if (to in self.public and dials) or to in node.linked:
            self._connect(here, to)
            super().perform(node, effect)
        else:
            self._pass_on(node, here, _SentEnvelope(here, to, effect.message, size_of(effect.message), set()), MAX_HOPS)

    def _pass_on(self, node: Node[Membership], source: str, sent: _SentEnvelope, hops_left: int) -> None:
        here = node.peer
        self._heard_at[here, source] = self.now
        if here in sent.seen_by or node.condition in DOWN:
            return
        sent.seen_by.add(here)
        if not (self._knows(here, sent.sender) and self._knows(here, sent.to)):
            return
        if here == sent.to:
            self.deliver(node, node.generation, Received(sent.sender, sent.message))
        elif hops_left:
            for hop in self._overlays[here].next_hops(here, sent.to, partial(self._quiet_s, here), self.kernel.rng):
                self._connect(here, hop)
                if here != sent.sender:
                    self.forwarded[here] += sent.nbytes + ENVELOPE_BYTES
                for at in self.network.arrivals(self.now, here, hop):
                    self.kernel.at(at, self._pass_on, self.nodes[hop], here, sent, hops_left - 1)

    def _quiet_s(self, here: str, other: str) -> float:
        return self.now - self._heard_at.get((here, other), 0.0) if self._is_linked(here, other) else math.inf

    def _connect(self, one: str, other: str) -> None:
        self.neighbours[one].add(other)
        self.neighbours[other].add(one)

    def _knows(self, one: str, other: str) -> bool:
        core = self.nodes[one].core
        return one == other or (other in core.records and other not in core.departed)

    def _is_linked(self, one: str, other: str) -> bool:
        """A link to a machine that has lost power looks intact until gossip finds it dead."""
        since = min(self._up_at[one].get(other, math.inf), self._up_at[other].get(one, math.inf))
        return since <= self.now and self._knows(one, other) and self._knows(other, one)
