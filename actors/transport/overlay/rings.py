"""The overlay of a mesh with more members than one may have links. Relays pass a message on over several links.

A *relay* is a member with an address. A *home* has none, and is reached through the relays that it keeps links to,
chosen among its *candidates*. `AsideRouter` calls `route` at each hop of a short message.

Each relay has a place on a few rings, by a hash of its name, and keeps a link to both neighbours on each. A message
goes to the neighbour that is nearest to its target on any ring (Space Shuffle; Yu and Qian, 2014). So a relay has the
same few links to others however many they are, and a death or a join changes only those beside it.

    home A -> one of A's relays -> ring neighbours, each nearer to the target -> each of B's relays -> home B

A copy's `via` names the relay of B toward which it travels. For a relay, "candidates" are its ring neighbours.
"""

from __future__ import annotations

import hashlib
import math
import random
import struct
from collections.abc import Callable, Iterable, Set

from actors.transport.overlay.routes import MAX_QUIET_S, RELAYS, Hop, Overlay

RINGS = 4
"""With fewer, a message takes more hops (3 among a hundred relays); each further one takes two links."""
CANDIDATES = 6
"""The number of relays at which others look for a home. It takes the next one for each that is silent or full."""
MANY_HOMES = 12
"""The number of homes of a relay, on average. Above this, homes keep two relays instead of three."""
MAX_RING_HOPS = 32
MAX_PASSES = 4
"""The most passes of an envelope through one relay: it has a copy for each relay of its receiver, and one may turn
back."""
_TURN = 1 << 32
"""The circumference of a ring: places are 32-bit numbers."""


def relays_of_a_home(members: int, public: int) -> int:
    """Return to how many relays a home keeps links."""
    return RELAYS if RELAYS * (members - public) <= MANY_HOMES * public else RELAYS - 1


class RingOverlay(Overlay):
    """An `Overlay` whose relays are linked only to ring neighbours.

    Places follow from names, so of several keys with one name, only one is a relay. The others count as homes.

    Args:
        relays: the number of relays of each home.
    """

    max_passes = MAX_PASSES

    def __init__(self, public: frozenset[str], name_of: Callable[[str], str] = str, relays: int = RELAYS) -> None:
        super().__init__(public, name_of)
        self.relays = relays
        self._places: dict[str, tuple[int, ...]] = {
            relay: struct.unpack(f">{RINGS}I", hashlib.blake2b(name.encode(), digest_size=4 * RINGS).digest())
            for name, relay in self._by_name.items()
        }
        self._neighbours: dict[str, list[str]] = {relay: [] for relay in self._places}
        for ring in range(RINGS if len(self._places) > 1 else 0):
            order = [relay for _, relay in sorted((places[ring], relay) for relay, places in self._places.items())]
            for place, relay in enumerate(order):
                self._neighbours[relay] += (order[place - 1], order[(place + 1) % len(order)])

    # Links

    def _choose(self, member: str) -> tuple[str, ...]:
        if member in self._places:
            return tuple(dict.fromkeys(self._neighbours[member]))
        return self._highest(member, {member}, CANDIDATES)

    def relays_of(self, member: str) -> tuple[str, ...]:
        """Return the members to which this one keeps links, as long as none is silent or full."""
        candidates = self.candidates(member)
        return candidates if member in self._places else candidates[: self.relays]

    def permanent_links(self, member: str, silent: Set[str], full: Iterable[str] = ()) -> set[str]:
        """Return the members to which this one keeps links. The `silent` ones stay, since they may return.

        Args:
            member: whose links they are.
            silent: members that do not answer.
            full: relays that have too many links. If too few others remain, the first are taken all the same.
        """
        candidates = self.candidates(member)
        ranks = {relay: rank for rank, relay in enumerate(full)}
        if member in self._places:
            return set(candidates).difference(ranks).union(self.needed_links(member))
        # A home prefers its candidates to other relays, and among them those that are not full.
        lost = silent & set(candidates)
        usable = self._highest(member, {member, *silent}, CANDIDATES) if lost else candidates
        ordered = sorted(usable, key=lambda relay: (relay not in candidates, ranks.get(relay, -1)))
        # A silent relay is replaced, and one more is added for it, since relays often die together.
        return {*lost, *ordered[: self.relays + len(lost)]}

    def needed_links(self, relay: str) -> list[str]:
        """Return the neighbours of a relay on the first ring, which it keeps even if either is full."""
        return self._neighbours[relay][:2]

    def is_relay(self, member: str) -> bool:
        """Whether a member has a place on the rings."""
        return member in self._places

    # The way of a message

    def route(
        self, here: str, to: str, via: str, linked: Iterable[str], quiet_s: Callable[[str], float], rng: random.Random
    ) -> list[Hop]:
        """See `Overlay.route`. A home gets a copy through each of its relays."""
        # The link to the receiver is up.
        if quiet_s(to) < math.inf:
            return [Hop(to, "")]
        # A home passes the message to one of its relays. If none answers, it dials the receiver or its relays.
        if here not in self._places:
            if own := self.answering_relays(here, quiet_s):
                return [Hop(rng.choice(own), via)]
            return [Hop(to, "")] if to in self._places else [Hop(relay, relay) for relay in self.relays_of(to)]
        targets = [to] if to in self._places else self._targets(here, to, via, quiet_s)
        answering = [peer for peer in linked if peer in self._places and quiet_s(peer) < MAX_QUIET_S]
        return [Hop(self._towards(here, target, answering), target if target != to else "") for target in targets]

    def _targets(self, here: str, home: str, via: str, quiet_s: Callable[[str], float]) -> list[str]:
        """Return the relays to which a message for a home goes.

        One copy begins at each of the home's first `relays` candidates. A copy that finds no link moves on by `relays`
        candidates, so two copies never meet: with two relays, one tries candidates 0, 2, 4, and the other 1, 3, 5.
        """
        candidates = self.candidates(home)
        targets = []
        starts = [candidates.index(via)] if via in candidates else range(self.relays)
        for first in starts:
            for relay in candidates[first :: self.relays]:
                if relay != here:
                    targets.append(relay)
                    is_watched = relay in self._neighbours[here] or quiet_s(relay) < math.inf
                    if not is_watched or quiet_s(relay) < MAX_QUIET_S:  # else it may be dead: add the next too
                        break
        return targets

    def _towards(self, here: str, target: str, answering: Iterable[str]) -> str:
        """Return the answering relay nearest to the target, or the target, to be dialled, if `here` is nearest."""
        goal = self._places[target]

        def distance(relay: str) -> int:
            gaps = (abs(place - other) for place, other in zip(self._places[relay], goal, strict=True))
            return min(min(gap, _TURN - gap) for gap in gaps)

        nearest = min((here, *answering), key=distance)
        return target if nearest == here else nearest
