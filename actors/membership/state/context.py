"""State that the parts of one membership core share.

The *core* is the state machine `Membership`. It creates one context and hands it to the prober, the failure detector
and its other parts. They do no I/O: `send`, `changed` and `report` append to `effects`, which `Membership.handle`
returns.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable

from actors.membership.state.broadcast import Broadcasts
from actors.membership.state.events import Changed, Effect, MemberChange, Send
from actors.membership.state.messages import Message
from actors.membership.state.profile import MembershipProfile
from actors.membership.state.statements import MemberRecord, StatementSigner
from actors.membership.state.suspicion import Suspicion
from actors.membership.state.table import MemberTable
from actors.membership.state.voices import Voices
from actors.run_events.base import RunEvent

_PIGGYBACK_BYTES = 1000
"""Bytes of updates on a ping or its answer."""


class Awareness:
    """Local health (Lifeguard's LHM): a member that misses answers first assumes that its own links are at fault.

    A score from 0 (healthy) up to `max_score`.
    """

    def __init__(self, max_score: int) -> None:
        self._max_score = max_score
        self.score = 0

    @property
    def timeout_factor(self) -> int:
        """Factor for the timeouts of this member's probes."""
        return 1 + self.score

    def improve(self) -> None:
        """Lower the score, because a probe was answered."""
        if self.score:
            self.score -= 1

    def worsen(self, by: int = 1) -> None:
        """Raise the score, because expected answers are missing or another member suspected this one."""
        self.score = min(self._max_score, self.score + by)


class MembershipContext:
    """Shared state of one core. `now` is the time of the event that is being handled."""

    def __init__(
        self, table: MemberTable, signer: StatementSigner, profile: MembershipProfile, rng: random.Random, now: float
    ) -> None:
        self.table = table
        self.signer = signer
        self.profile = profile
        self.rng = rng
        self.now = now
        self.awareness = Awareness(profile.max_awareness)
        self.broadcasts = Broadcasts(profile.min_transmits)
        self.suspicions: dict[str, Suspicion] = {}
        self.voices = Voices()
        self.is_stranger: Callable[[MemberRecord], bool] = lambda record: False
        """Whether a member is a *stranger*, whose reports of failures are believed only about other strangers."""
        self.heard_at: dict[str, float] = {}
        """When each member in the view last sent something to this one."""
        self.refused: Counter[str] = Counter()
        """Messages and statements that changed nothing, by reason."""
        self.effects: list[Effect] = []
        self.changed_at = now
        """When the view hash changed last."""
        self.local_id = table.local.peer_id
        self.leaving = False
        """This member has announced that it leaves."""

    @property
    def member_count(self) -> int:
        """Members in the view, this one included."""
        return len(self.table.live) + 1

    def name_of(self, peer: str) -> str:
        """A member's name, or the start of its identity."""
        record = self.table.records.get(peer)
        return record.name if record else peer[:8]

    def send(self, peer: str, message: Message) -> None:
        """Send a message to a peer."""
        record = self.table.records.get(peer)
        self.effects.append(Send(peer, record.addresses if record else (), message))

    def updates_for(self, peer: str) -> tuple[bytes, ...]:
        """Statements to piggyback on a message to a peer.

        A suspect or dead peer gets only the statement that it has to refute: a broadcast is sent a bounded number of
        times, and must not be wasted on a peer that probably does not receive it.
        """
        if (self.suspicions or self.table.departed) and (failure := self.failure_of(peer)):
            return (failure,)
        if not self.broadcasts.queue:
            return ()
        return self.broadcasts.take(_PIGGYBACK_BYTES, self.profile.max_transmits(self.member_count))

    def failure_of(self, peer: str) -> bytes | None:
        """Return the signed statement that a peer is suspect or dead, which it can refute."""
        suspicion = self.suspicions.get(peer)
        if suspicion is not None:
            return suspicion.statement.wire
        departure = self.table.departed.get(peer)
        return departure.statement.wire if departure is not None and departure.statement is not None else None

    def random_members(self, count: int, but: str = "") -> list[str]:
        """Up to `count` random other members of the view, without `but`."""
        live = self.table.live
        random = self.rng.random
        total = len(live)
        if total <= 4 * count:
            chosen = [peer for peer in live if peer != but]
            self.rng.shuffle(chosen)
            return chosen[:count]
        # In a large view, drawing until there are enough is cheaper than shuffling all members.
        chosen = []
        while len(chosen) < count:
            peer = live[int(random() * total)]
            if peer != but and peer not in chosen:
                chosen.append(peer)
        return chosen

    def changed(self, peer: str, what: MemberChange) -> None:
        """Note the time of a change of the view, and announce the change as an effect."""
        self.changed_at = self.now
        self.effects.append(Changed(peer, what))

    def report(self, event: RunEvent) -> None:
        """Report an event to the user."""
        self.effects.append(event)
