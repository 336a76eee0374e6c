"""Which links the members of a large mesh keep, and the way of a short message between two that have none.

A member without an address, a *home*, cannot be dialled. `LinkTable` asks `Overlay` which links to keep open, and
`AsideRouter` asks it for the next hops of gossip and other messages of the transport.

Each member keeps links to a few relays: members with an address. Rendezvous hashing (Thaler and Ravishankar, 1998)
chooses them, so all who know the members also know their relays, and a change of one relay moves only its own links.
Here, relays dial each other. With more members than one may have links, they pass messages on instead; see `rings`.
"""

from __future__ import annotations

import hashlib
import heapq
import math
import random
from collections.abc import Callable, Iterable, Set
from typing import NamedTuple

RELAYS = 3
"""The number of relays of each member. With fewer, it is cut off when they die together; with more, each relay has more
links."""
MAX_HOPS = 4
"""The most hops of a message: to a relay of its sender, to one of its receiver, to another if that has no link, to the
receiver."""
MAX_QUIET_S = 5.0
"""A home sends nothing through a relay that is quiet for longer. With more, a dead relay loses more messages; with
less, homes dial others between two probes."""
_MAX_CACHED = 1 << 15


class Hop(NamedTuple):
    """Where a copy of a message goes next."""

    peer: str
    via: str
    """The relay of its receiver to which it is on its way; empty if none is chosen."""


class Overlay:
    """The relays of all members.

    Args:
        public: ids of the members that have an address.
        name_of: returns the name in a member's certificate. Names are hashed, because members choose their keys.
    """

    max_passes = 1
    """The most passes of an envelope through one relay."""

    def __init__(self, public: frozenset[str], name_of: Callable[[str], str] = str) -> None:
        self.public = public
        self._by_name = {name_of(relay): relay for relay in sorted(public)}
        self._candidates: dict[str, tuple[str, ...]] = {}

    def candidates(self, member: str) -> tuple[str, ...]:
        """Return the relays to which a member may keep links, those that it prefers first."""
        if member not in self._candidates:
            if len(self._candidates) >= _MAX_CACHED:
                self._candidates.clear()
            self._candidates[member] = self._choose(member)
        return self._candidates[member]

    def _choose(self, member: str) -> tuple[str, ...]:
        return self._highest(member, {member})

    def relays_of(self, member: str) -> tuple[str, ...]:
        """Return the members to which this one keeps links."""
        return self.candidates(member)

    def permanent_links(self, member: str, silent: Set[str], full: Iterable[str] = ()) -> set[str]:
        """Return the relays of a member, plus the next choices if any of them is `silent`. `full` is ignored here.

        A home that has lost all its relays learns of their death last. The others then look for it at the next ones.
        """
        relays = set(self.relays_of(member))
        return relays.union(self._highest(member, {member, *silent})) if relays & silent else relays

    def _highest(self, member: str, without: Set[str], count: int = RELAYS) -> tuple[str, ...]:
        """Return the `count` relays with the highest rendezvous hash for a member, apart from those in `without`."""
        weights = ((_weight(member, name), relay) for name, relay in self._by_name.items() if relay not in without)
        return tuple(relay for _, relay in heapq.nlargest(count, weights))

    def answering_relays(self, here: str, quiet_s: Callable[[str], float]) -> list[str]:
        """Return the relays of a member that it has just heard from; see `next_hops`."""
        return [relay for relay in self.candidates(here) if quiet_s(relay) < MAX_QUIET_S]

    def route(
        self, here: str, to: str, via: str, linked: Iterable[str], quiet_s: Callable[[str], float], rng: random.Random
    ) -> list[Hop]:
        """Return where the copies of a message go next; see `next_hops`.

        via: the `Hop.via` with which the message has arrived.
        linked: at least the members to which the link is up.
        """
        return [Hop(peer, "") for peer in self.next_hops(here, to, quiet_s, rng)]

    def next_hops(self, here: str, to: str, quiet_s: Callable[[str], float], rng: random.Random) -> list[str]:
        """Return the members that take a message next. Each has a link to this one, or an address.

        A home gets a copy through each of its relays. With only one, the death of a relay would lose so many probes
        that its homes are declared dead, too.

        Args:
            here: the member that has the message.
            to: its receiver.
            quiet_s: seconds since anything came over the link to a member; infinite unless it is up.
            rng: chooses among relays.
        """
        if quiet_s(to) < math.inf:
            return [to]
        if here not in self.public and (own := self.answering_relays(here, quiet_s)):
            return [rng.choice(own)]  # if homes dialled, each relay would get a connection from each of them
        return [to] if to in self.public else [relay for relay in self.relays_of(to) if relay != here]


def _weight(member: str, relay: str) -> bytes:
    return hashlib.blake2b((member + relay).encode(), digest_size=8).digest()
