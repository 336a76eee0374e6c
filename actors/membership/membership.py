"""The membership core: SWIM with Lifeguard and push-pull, as a pure state machine.

Each participant runs one core to learn who else is present. The core passes each event to its parts: `FailureDetector`
probes and suspects members, `StatementHandler` applies what others have signed, `Dissemination` spreads it, `PushPull`
repairs differences between views, and `Rejoin` looks for lost members.

    Join -> in the view of the others -> Leave -> `left` after `leave_s`

Papers: SWIM (Das 2002), Lifeguard (arXiv 1707.00788). Push-pull and the scaling of its rate are those of memberlist;
`state/suspicion.py` describes the differences. The core owns no socket, clock or source of randomness.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from actors.membership.dissemination import Dissemination
from actors.membership.failure_detector import FailureDetector, PartitionDetector
from actors.membership.local_record import LocalRecord
from actors.membership.push_pull import PushPull
from actors.membership.rejoin import Rejoin
from actors.membership.revocations import Revocations
from actors.membership.state.context import MembershipContext
from actors.membership.state.events import (
    Effect,
    Event,
    Hint,
    Join,
    Leave,
    LinkBroken,
    NodeSilent,
    Received,
    Revoke,
    Tick,
    Unreachable,
    Update,
)
from actors.membership.state.messages import (
    Ack,
    Digest,
    Gossip,
    Message,
    MissingStatements,
    Nack,
    Ping,
    PingRequest,
    RecordRequest,
    Sync,
)
from actors.membership.state.profile import MembershipProfile
from actors.membership.state.statements import LocalMember, MemberRecord, StatementSigner
from actors.membership.state.suspicion import Suspicion
from actors.membership.state.table import DepartedMember, MemberTable
from actors.membership.statement_handler import StatementHandler
from actors.run_events.membership import MemberProbed

_STALL_SHARE = 0.25
"""A timer that is late by more than this share of `ack_timeout_s` means that this process did not run for a while."""
_FORGET_INTERVAL_S = 60.0


class Membership:
    """One member's gossip view of the mesh: who is alive, is suspected, is dead or has left.

    `GossipDriver` drives it in a run, and the simulator in virtual time. The caller gives `handle` one event at a time,
    carries out the effects, and sends a `Tick` by `next_deadline`. A call that comes much later is taken for a stall of
    this process, for which no peer is blamed. Statements that are invalid change nothing, and are counted in `refused`.

    Views differ between members, and each side of a partition drops the other. So this view only says whom to talk to.
    Quorums use the committed view instead: the member list that the step protocol has agreed on by consensus.

    Args:
        member: what this member's record says.
        signer: signs and verifies statements.
        profile: the intervals and timeouts of the kind of network.
        rng: source of randomness.
        now: seconds of the clock that all later calls use.
        generation: the first incarnation. It is above all that earlier processes of this identity used, as far as this
            one knows; if other members remember a higher one, the core continues above that.
    """

    def __init__(
        self,
        member: LocalMember,
        signer: StatementSigner,
        profile: MembershipProfile,
        rng: random.Random,
        now: float,
        generation: int,
    ) -> None:
        self._table = MemberTable(signer.sign_record(member, generation, generation))
        self._context = context = MembershipContext(self._table, signer, profile, rng, now)
        self._push_pull = PushPull(context)
        self._dissemination = Dissemination(context)
        self._local_record = LocalRecord(context, self._dissemination, member, generation)
        self._detector = FailureDetector(context, self._on_departure)
        self._prober = self._detector.prober
        self._revocations = Revocations(context, self._detector)
        self._statements = StatementHandler(
            context, self._local_record, self._detector, self._revocations, self._on_arrival
        )
        self._rejoin = Rejoin(context, self._push_pull)
        self._partition = PartitionDetector(context)
        self._left_at = math.inf
        self._forget_at = now + _FORGET_INTERVAL_S
        self._next_at = now
        self.left = False
        """This member has left; the core does nothing more."""

    def doubt(self, is_stranger: Callable[[MemberRecord], bool]) -> None:
        """Stop believing strangers' reports that a non-stranger has failed, and probe that member instead."""
        self._context.is_stranger = is_stranger

    # State

    @property
    def record(self) -> MemberRecord:
        """This member's own record."""
        return self._table.local

    @property
    def records(self) -> Mapping[str, MemberRecord]:
        """The newest record of every known member, also of those that are dead or have left."""
        return self._table.records

    @property
    def live(self) -> list[str]:
        """The peer ids of the other members in the view."""
        return self._table.live

    @property
    def departed(self) -> Mapping[str, DepartedMember]:
        """Members that are dead or have left."""
        return self._table.departed

    @property
    def suspicions(self) -> Mapping[str, Suspicion]:
        """Suspected members, which are still in the view."""
        return self._context.suspicions

    @property
    def view_hash(self) -> int:
        """64 bits that are equal where the views are equal."""
        return self._table.view_hash

    @property
    def revoked(self) -> Mapping[str, bytes]:
        """Names of participants whose invitations the run's owner has revoked, with the signed statements."""
        return self._table.revoked

    @property
    def views(self) -> Mapping[str, int]:
        """The last known view hash of each member."""
        return self._push_pull.views

    @property
    def diverged(self) -> set[str]:
        """Members whose view has stayed different from this one."""
        return self._push_pull.diverged

    @property
    def partitioned(self) -> set[str]:
        """Members that are probably behind a network partition."""
        return self._partition.partitioned

    @property
    def round_trips(self) -> Mapping[str, float]:
        """Smoothed round trips in seconds."""
        return self._prober.round_trips

    @property
    def health(self) -> int:
        """Local health score (Lifeguard); 0 is healthy."""
        return self._context.awareness.score

    @property
    def refused(self) -> Counter[str]:
        """Counts of rejected messages and statements (invalid, stale or over a limit), by reason."""
        return self._context.refused

    def preload(self, records: Iterable[MemberRecord]) -> None:
        """Start with these members in the view."""
        self._table.load(records)
        self._next_at = self._deadline()

    def next_deadline(self) -> float:
        """When a `Tick` is due at the latest."""
        return self._next_at

    # Events

    def handle(self, now: float, event: Event) -> list[Effect]:
        """Handle an event and return the effects in order. A member that has left does nothing."""
        context = self._context
        context.now = now
        if self.left:
            return []
        if now > self._next_at + _STALL_SHARE * context.profile.ack_timeout_s:
            self._on_stall(now - self._next_at)
        if isinstance(event, Received):
            self._on_message(event.peer, event.message)
            if now >= self._next_at:
                self._run_due()
        else:
            if isinstance(event, Tick):
                self._dissemination.linked = event.linked
            else:
                self._on_event(event)
            self._run_due()
        if context.broadcasts.queue:
            self._dissemination.schedule()
        self._next_at = math.inf if self.left else self._deadline()
        effects = context.effects
        context.effects = []
        return effects

    def _on_event(self, event: Event) -> None:
        match event:
            case LinkBroken(peer):
                if self._table.is_live(peer):
                    self._prober.start(peer, hinted=True)
            case Unreachable(peer, refused):
                suspicion = self._context.suspicions.get(peer)
                has_failed_probe = suspicion is not None and suspicion.confirmed_locally
                if refused and self._table.is_live(peer) and not has_failed_probe:
                    self._prober.start(peer, hinted=True)
                self._prober.on_unreachable(peer, refused)
            case Hint(peer, reason):
                if self._table.is_live(peer) and self._prober.start(peer, hinted=True):
                    self._context.report(MemberProbed(self._context.name_of(peer), peer, reason))
            case NodeSilent(peer):
                if self._table.is_live(peer):
                    self._detector.on_silent_node(peer)
            case Join(addresses):
                self._rejoin.join(tuple(address for address in addresses if address not in self.record.addresses))
            case Update(changes):
                self._local_record.update(changes)
            case Revoke(statements, removed):
                self._statements.apply(statements)
                self._revocations.expel(removed)
            case Leave() if not self._context.leaving:
                self._local_record.leave()
                self._rejoin.stop()
                self._left_at = self._context.now + self._context.profile.leave_s

    def _on_message(self, peer: str, message: Message) -> None:
        context = self._context
        if peer == context.local_id:
            return
        if self._table.is_live(peer):
            context.heard_at[peer] = context.now
        if peer in context.suspicions:
            self._detector.on_sign_of_life(peer)
        match message:
            case Ping():
                self._statements.apply(message.updates)
                context.send(peer, Ack(message.seq, self._table.view_hash, context.updates_for(peer)))
                self._push_pull.on_view_hash(peer, message.view_hash)
            case Ack():
                self._statements.apply(message.updates)
                self._prober.on_ack(peer, message.seq)
                self._push_pull.on_view_hash(peer, message.view_hash)
            case Gossip() | MissingStatements():
                self._statements.apply(message.updates)
            case PingRequest():
                self._statements.apply(message.updates)
                self._prober.on_request(peer, message)
            case Nack():
                self._prober.on_nack(peer, message.seq)
            case Sync():
                self._statements.apply(message.updates)
                self._push_pull.on_sync(peer, message)
                self._push_pull.on_view_hash(peer, message.view_hash)
            case Digest():
                self._push_pull.on_digest(peer, message)
            case RecordRequest():
                self._push_pull.on_record_request(peer, message)

    def _on_arrival(self, peer: str) -> None:
        self._prober.add(peer)
        self._rejoin.remove(peer)
        self._partition.on_return(peer)

    def _on_departure(self, peer: str) -> None:
        self._context.heard_at.pop(peer, None)
        self._push_pull.remove(peer)
        statement = self._table.departed[peer].statement
        if statement is None:
            self._partition.forget(peer)
        else:
            self._rejoin.add(peer)
            self._partition.on_death(peer, statement.evidence)

    # Timers

    def _on_stall(self, seconds: float) -> None:
        """Extend the timeouts after this process did not run: no peer is to blame, and answers may wait unread."""
        context = self._context
        self._detector.extend_after_stall(seconds + context.profile.ack_timeout_s / 2)
        if seconds > context.profile.ack_timeout_s:
            context.awareness.worsen()

    def _run_due(self) -> None:
        context = self._context
        self._prober.due()
        self._detector.due()
        self._push_pull.due()
        self._rejoin.due()
        self._dissemination.due()
        if context.now >= self._forget_at:
            self._forget_departed()
        if context.now >= self._left_at:
            self.left = True

    def _deadline(self) -> float:
        return min(
            self._prober.deadline(),
            self._detector.deadline(),
            self._push_pull.next_at,
            self._rejoin.next_at,
            self._dissemination.next_at,
            self._forget_at,
            self._left_at,
        )

    def _forget_departed(self) -> None:
        context = self._context
        self._forget_at = context.now + _FORGET_INTERVAL_S
        oldest = context.now - context.profile.forget_s
        for peer in [peer for peer, departure in self._table.departed.items() if departure.since < oldest]:
            if peer != context.local_id:
                self._table.forget(peer)
                self._rejoin.remove(peer)
                self._partition.forget(peer)
