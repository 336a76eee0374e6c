"""Decides which links a member keeps when it cannot have one to each other member.

In a large mesh, members with an address (*relays*) forward short messages for those without one (*homes*), and to their
neighbours on hash rings (`rings.py`). `LinkTable` asks `permanent` which links to keep without traffic, and calls
`surplus` on every tick to stay within `max_links`. Times are seconds of any one clock.

A member prefers, in this order: its own relays, links that it has just used, neighbours on the rings, homes whose relay
it is, and links that it used earlier. A full relay tells homes so, and they take their next relay.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass, field

from actors.transport.overlay.rings import RingOverlay, relays_of_a_home
from actors.transport.overlay.routes import Overlay

GOSSIP_SHARE = 3 / 16
"""The fraction of `max_links` that is kept free for gossip connections and for links that are about to form."""
FULL_SHARE = 15 / 16
"""A relay is full above this fraction of `max_links`."""
RECENT_S = 30.0
"""A link that was used within this time counts for more than one that is kept for others."""
LEAVE_S = 5.0
"""A member that is still linked this long after it was told that the relay is full has no other relay."""
FULL_S = 300.0
"""A relay counts as full for one to three times this, so that its homes return one by one. It tells each only once in
this time. With less, homes move more often; with more, they stay longer with relays at which others look late."""


def overlay_of(
    public: frozenset[str], members: int, max_links: int, name_of: Callable[[str], str], before: Overlay | None = None
) -> Overlay:
    """Return the overlay of a mesh. An unchanged overlay `before` is reused, since it has cached the relays."""
    relays = relays_of_a_home(members, len(public)) if members - 1 > max_links else None
    earlier = before.relays if isinstance(before, RingOverlay) else None
    if before is not None and (before.public, earlier) == (public, relays):
        return before
    return Overlay(public, name_of) if relays is None else RingOverlay(public, name_of, relays)


@dataclass
class Surplus:
    """The links that a member has too many."""

    closing: list[str] = field(default_factory=list)
    """The links that close unless either side needs them."""
    refused: list[str] = field(default_factory=list)
    """These members are to hear that this relay is full."""
    staying: int = 0
    """Members beyond the limit that have heard it, and have no other relay."""


class KeptLinks:
    """The choices of one member.

    Args:
        own_id: of this member.
        max_links: that it may have.
        rng: spreads the times at which it returns to full relays.
    """

    def __init__(self, own_id: str, max_links: int, rng: random.Random) -> None:
        self._own_id = own_id
        self._rng = rng
        self._kept = round(max_links * (1 - GOSSIP_SHARE))
        self._most = round(max_links * FULL_SHARE)
        self._avoided_until: dict[str, float] = {}
        """Member -> the time until which no link to it is kept, because one side is full. The newest entry comes
        last."""
        self._refused_at: dict[str, float] = {}
        """Member -> when it was told that this relay is full."""

    def permanent(self, overlay: Overlay, silent: Set[str]) -> set[str]:
        """Return the members to which a link is kept without messages."""
        return overlay.permanent_links(self._own_id, silent, self._avoided_until)

    def on_full(self, overlay: Overlay, relay: str, quiet_s: Callable[[str], float], now: float) -> bool:
        """Avoid a relay that says it is full, and return whether `permanent` may have changed.

        A home leaves it only if it can be reached through another one meanwhile.
        """
        may_leave = self._own_id in overlay.public or set(overlay.answering_relays(self._own_id, quiet_s)) - {relay}
        # If the relay is the newest entry already, its message is a repeat.
        if not may_leave or relay in list(self._avoided_until)[-1:]:
            return False
        self._avoid(relay, now)
        return True

    def _avoid(self, peer: str, now: float) -> None:
        self._avoided_until.pop(peer, None)
        self._avoided_until[peer] = now + FULL_S * self._rng.uniform(1.0, 3.0)

    def expire(self, now: float) -> bool:
        """Forget that relays were full long ago; return whether `permanent` may have changed."""
        before = len(self._avoided_until)
        self._avoided_until = {peer: until for peer, until in self._avoided_until.items() if until > now}
        self._refused_at = {peer: at for peer, at in self._refused_at.items() if at > now - FULL_S}
        return len(self._avoided_until) < before

    def surplus(self, overlay: Overlay, used_at: Mapping[str, float], silent: Set[str], now: float) -> Surplus:
        """Return which links to give up. `permanent` may change if any member is refused.

        The links are ordered by their worth, and then cut twice. With `max_links` = 64:

            | 52 stay (`_kept`) | 8 close unless needed | beyond 60 (`_most`): the same, and told "full" |

        Only members for which this one is a relay or ring neighbour are told, since they would otherwise keep their
        links.

        Args:
            overlay: of the present members.
            used_at: member with a link -> when that last carried a message of the run; the oldest link first.
            silent: members that do not answer. They take no place, or the dead would keep out their successors.
            now: the time.
        """
        used_at = {peer: at for peer, at in used_at.items() if peer not in silent}
        if len(used_at) <= self._kept:
            return Surplus()
        # A link's worth is the time of its last use. One that is `shared` (kept for another member, whose relay or
        # neighbour this is) counts as used at least `RECENT_S` ago, with its rank as a tie-break.
        worth = dict(used_at)
        shared = set[str]()
        if isinstance(overlay, RingOverlay) and overlay.is_relay(self._own_id):
            needed = set(overlay.needed_links(self._own_id))
            shared = {peer for peer in used_at if self._own_id in overlay.candidates(peer)} - needed
            for peer in shared:
                worth[peer] = max(worth[peer], now - RECENT_S + self._rank(peer, overlay.is_relay(peer), now))
        else:
            needed = self.permanent(overlay, silent)
        ordered = sorted(worth, key=lambda peer: -math.inf if peer in needed else -worth[peer])
        beyond = [peer for peer in ordered[self._most :] if peer in shared]
        refused = [peer for peer in beyond if peer not in self._refused_at]
        for peer in refused:
            self._refused_at[peer] = now
            if peer in overlay.public:
                self._avoid(peer, now)
        staying = sum(self._refused_at[peer] < now - LEAVE_S for peer in beyond)
        return Surplus(ordered[self._kept :], refused, staying)

    def _rank(self, peer: str, is_relay: bool, now: float) -> int:
        """Return the rank of a link that is kept for another member.

        The links with the lowest rank are given up first.
        """
        refused_at = self._refused_at.get(peer)
        if refused_at is not None and refused_at >= now - LEAVE_S:
            return 0  # it was just told to leave
        if is_relay:
            return 3
        return 1 if refused_at is None else 2  # a home that stayed after it was told has no other relay
