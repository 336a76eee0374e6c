"""Finding members outside the view: at the start, after a partition, and when one mesh was founded twice.

Dead members, and join addresses that no member of the view has, are tried again with back-off. One that answers gets a
push-pull, which merges both views; members that had been declared dead return with a higher incarnation.
"""

from __future__ import annotations

import math
from collections import OrderedDict

from actors.membership.push_pull import PushPull
from actors.membership.state.context import MembershipContext
from actors.membership.state.events import Contact

MAX_JOIN_ADDRESSES = 256
_FIRST_S = 0.25
_FIRST_ATTEMPTS = 8
"""Addresses tried at once by `join`."""
_BACKOFF = 1.5
_MAX_BACKOFF = 4
"""The longest time between two attempts for one target is `rejoin_s` times this."""
_MAX_COUNTED = math.ceil(math.log(_MAX_BACKOFF, _BACKOFF))
"""The count of attempts stops here, where the pause is at its maximum. Otherwise `_BACKOFF**attempts` would overflow
within a night."""


class Rejoin:
    """Tries dead members and join addresses in turn."""

    def __init__(self, context: MembershipContext, push_pull: PushPull) -> None:
        self._context = context
        self._push_pull = push_pull
        self._addresses: OrderedDict[str, None] = OrderedDict()
        self._attempts: dict[str, tuple[float, int]] = {}
        """dead member or address -> (when it may be tried again, attempts so far)"""
        self._pause = _FIRST_S
        self.next_at = math.inf

    @property
    def addresses(self) -> tuple[str, ...]:
        """All known join addresses."""
        return tuple(self._addresses)

    def join(self, addresses: tuple[str, ...]) -> None:
        """Find the mesh through these addresses; the first few are tried at once."""
        for address in addresses:
            self._addresses[address] = None
            if len(self._addresses) > MAX_JOIN_ADDRESSES:
                self._addresses.popitem(last=False)
        for address in self._absent_addresses()[:_FIRST_ATTEMPTS]:
            self._contact(address)
        self.next_at = self._context.now + _FIRST_S

    def add(self, peer: str) -> None:
        """Try to reach a member that was declared dead."""
        first = self._context.now + self._context.profile.rejoin_s
        self._attempts[peer] = (first, 0)
        self.next_at = min(self.next_at, first)

    def remove(self, peer: str) -> None:
        """Stop trying: the member is in the view, or its record was dropped."""
        self._attempts.pop(peer, None)

    def stop(self) -> None:
        """Stop all attempts, because this member leaves."""
        self.next_at = math.inf

    def due(self) -> None:
        """Try the target that has waited longest."""
        context = self._context
        if context.now < self.next_at:
            return
        dead = [peer for peer, departure in context.table.departed.items() if departure.statement is not None]
        targets = dead + self._absent_addresses()
        # Forget the attempts for members and addresses that are back.
        self._attempts = {target: self._attempts[target] for target in targets if target in self._attempts}
        if not targets:
            self.next_at = context.now + context.profile.rejoin_s * _MAX_BACKOFF if self._addresses else math.inf
            return
        target = min(targets, key=lambda candidate: (self._attempts.get(candidate, (0.0, 0))[0], context.rng.random()))
        if self._attempts.get(target, (0.0, 0))[0] <= context.now:
            self._try(target)
        self.next_at = context.now + self._interval()

    def _interval(self) -> float:
        """Return the seconds until the next attempt.

        An isolated member tries often at first. Others try so rarely that a large mesh does not flood the target.
        """
        context = self._context
        if not context.table.live:
            self._pause = min(self._pause * _BACKOFF, context.profile.rejoin_s)
            return self._pause
        self._pause = _FIRST_S
        return context.profile.rejoin_interval(context.member_count) * context.rng.uniform(0.7, 1.3)

    def _try(self, target: str) -> None:
        context = self._context
        attempts = self._attempts.get(target, (0.0, 0))[1]
        pause = context.profile.rejoin_s * min(_MAX_BACKOFF, _BACKOFF**attempts) if context.table.live else 0.0
        self._attempts[target] = (context.now + pause, min(attempts + 1, _MAX_COUNTED))
        if target in self._addresses:
            self._contact(target)
        else:
            self._push_pull.begin(target)

    def _contact(self, address: str) -> None:
        self._context.effects.append(Contact(address, self._push_pull.first_message()))

    def _absent_addresses(self) -> list[str]:
        """Join addresses that no member of the view has."""
        if not self._addresses:
            return []
        table = self._context.table
        members = (record for peer, record in table.records.items() if peer not in table.departed)
        present = {address for record in members for address in record.addresses}
        return [address for address in self._addresses if address not in present]
