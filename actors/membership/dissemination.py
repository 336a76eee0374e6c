"""Dissemination (SWIM): queued broadcasts go to a few random members at a time.

A *broadcast* is a signed statement, such as a member's record or a suspicion, that this member still has to pass on.
`Membership` calls `schedule` when one is queued, and `due` with its other timers.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from actors.membership.state.context import MembershipContext
from actors.membership.state.messages import Gossip

_MAX_GOSSIP_BYTES = 4096
"""Bytes of updates in one gossip message."""
_LINKS_PER_RECEIVER = 3
"""Linked members needed for each receiver that is drawn from them. With fewer, a member would send most statements to
members that already have them."""


class Dissemination:
    """Sends gossip messages every `gossip_s` while broadcasts are queued. Pings carry broadcasts, too."""

    def __init__(self, context: MembershipContext) -> None:
        self._context = context
        self.next_at = math.inf
        self.linked: Sequence[str] = ()
        """Members that this one can reach without a new connection or a relay, from the latest `Tick`."""

    def schedule(self) -> None:
        """Start the timer, because broadcasts are queued."""
        context = self._context
        if self.next_at == math.inf:
            self.next_at = context.now + context.rng.random() * context.profile.gossip_s / 2

    def send_now(self) -> None:
        """Make the next round of gossip due at once."""
        self.next_at = self._context.now

    def due(self) -> None:
        """Send updates to `fanout` members that are not suspected."""
        context = self._context
        profile = self._context.profile
        if context.now < self.next_at:
            return
        max_transmits = profile.max_transmits(context.member_count)
        for peer in self._receivers():
            updates = context.broadcasts.take(_MAX_GOSSIP_BYTES, max_transmits)
            if not updates:
                break
            context.send(peer, Gossip(updates))
        if not context.table.live:
            context.broadcasts.clear()
        self.next_at = context.now + profile.gossip_s if len(context.broadcasts) else math.inf

    def _receivers(self) -> list[str]:
        """Choose the receivers of one round of gossip.

        Members with a link are preferred, because most bytes after a mass loss are broadcasts. One receiver is chosen
        from all members, so that those with few links, such as joiners, do not hear everything late.
        """
        context = self._context
        fanout = self._context.profile.fanout
        suspects = context.suspicions
        # Draw extra members, since the suspects among them are dropped.
        anywhere = context.random_members(fanout + min(len(suspects), 2 * fanout))
        chosen = [peer for peer in anywhere if peer not in suspects][:fanout]
        linked = [peer for peer in self.linked if peer not in suspects and context.table.is_live(peer)]
        linked_count = min(fanout - 1, len(linked) // _LINKS_PER_RECEIVER)
        if linked_count:
            chosen = list(dict.fromkeys((*context.rng.sample(linked, linked_count), *chosen)))[:fanout]
            context.rng.shuffle(chosen)  # the first one gets the newest statements
        return chosen
