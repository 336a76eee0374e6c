"""Which links the members of a large mesh keep, and the way of a short message between two that have none.

Each member keeps links to a few relays: members with an address. Rendezvous hashing (Thaler and Ravishankar, 1998)
chooses them, so all who know the members also know their relays, and a change of one relay moves only its own links.
"""

from __future__ import annotations

import hashlib
import heapq
import random
from collections.abc import Callable

RELAYS = 3
"""Of each member. With fewer, it is cut off when they die together; with more, each relay has more links."""
MAX_HOPS = 4
"""Of a message: to a relay of its sender, to one of its receiver, to another if that has no link, to the receiver."""
_MAX_CACHED = 1 << 15


class Overlay:
    """The relays of all members.

    Args:
        public: ids of the members that have an address.
        name_of: returns the name in a member's certificate. Names are hashed, because members choose their keys.
    """

    def __init__(self, public: frozenset[str], name_of: Callable[[str], str] = str) -> None:
        self.public = public
        self._by_name = {name_of(relay): relay for relay in sorted(public)}
        self._relays: dict[str, tuple[str, ...]] = {}

    def relays_of(self, member: str) -> tuple[str, ...]:
        """Return the members to which this one keeps links."""
        if member not in self._relays:
            if len(self._relays) >= _MAX_CACHED:
                self._relays.clear()
            weights = ((_weight(member, name), relay) for name, relay in self._by_name.items() if relay != member)
            self._relays[member] = tuple(relay for _, relay in heapq.nlargest(RELAYS, weights))
        return self._relays[member]

    def next_hop(self, here: str, to: str, is_linked: Callable[[str], bool], rng: random.Random) -> str | None:
        """Return the member that takes a message next: one with a link or an address. None if there is no way.

        Args:
            here: the member that has the message.
            to: its receiver.
            is_linked: whether the link from here to a member is up.
            rng: chooses among relays, so that a dead one loses only a part of the messages.
        """
        if is_linked(to):
            return to
        if here not in self.public and (own := [relay for relay in self.relays_of(here) if is_linked(relay)]):
            return rng.choice(own)  # if homes dialled, each relay would get a connection from each of them
        if to in self.public:
            return to
        theirs = [relay for relay in self.relays_of(to) if relay != here]
        return rng.choice(theirs) if theirs else None


def _weight(member: str, relay: str) -> bytes:
    return hashlib.blake2b((member + relay).encode(), digest_size=8).digest()
