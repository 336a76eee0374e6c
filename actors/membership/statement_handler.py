"""Signed statements from other members change the view here: records, suspicions and deaths.

`Membership` passes the statements of each message to `apply`. A *record* is a member's description of itself, and its
*incarnation* is the record's version number.

Only a member itself can raise its incarnation, with a signed record. Until that record arrives, a failure statement
with a higher incarnation proves nothing: it may have overtaken the record, or its reporter may have made it up.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from actors.membership.failure_detector import FailureDetector
from actors.membership.local_record import LocalRecord
from actors.membership.revocations import Revocations
from actors.membership.state.context import MembershipContext
from actors.membership.state.events import MemberChange
from actors.membership.state.statements import (
    AnswerStatement,
    FailureState,
    FailureStatement,
    MemberRecord,
    MemberState,
    RefusedError,
    Revocation,
)
from actors.membership.state.table import MAX_MEMBERS
from actors.run_events.membership import MemberJoined

MAX_UNPROVEN = 256
"""The maximum number of statements that wait for their record. Above it, the oldest one is forgotten; push-pull brings
the record and the statement together."""


class UnprovenStatements:
    """Holds failure statements back until the subject's record with their incarnation is known."""

    def __init__(self) -> None:
        self._held: OrderedDict[tuple[str, str, FailureState], FailureStatement] = OrderedDict()
        """(subject, reporter, state) -> the last such statement; oldest first."""

    def __len__(self) -> int:
        return len(self._held)

    def add(self, statement: FailureStatement) -> None:
        """Hold a statement back."""
        key = statement.subject, statement.reporter, statement.state
        self._held.pop(key, None)
        self._held[key] = statement
        if len(self._held) > MAX_UNPROVEN:
            self._held.popitem(last=False)

    def take(self, subject: str, incarnation: int) -> list[FailureStatement]:
        """Remove and return the statements that the subject's record with this incarnation proves or outdates."""
        if not self._held:
            return []
        keys = [key for key, held in self._held.items() if key[0] == subject and held.incarnation <= incarnation]
        return [self._held.pop(key) for key in keys]


@dataclass(eq=False, repr=False)
class StatementHandler:
    """Verifies and applies statements. Each one that changes nothing is counted by its reason."""

    context: MembershipContext
    """Shared state."""
    local_record: LocalRecord
    """Handles statements about this member."""
    detector: FailureDetector
    """Handles suspicions and deaths of others."""
    revocations: Revocations
    """Knows who may not take part."""
    on_arrival: Callable[[str], None]
    """Called with a member that is in the view for the first time, or again."""

    def __post_init__(self) -> None:
        self._unproven = UnprovenStatements()

    def apply(self, statements: Iterable[bytes]) -> None:
        """Verify and apply signed statements in order."""
        for wire in statements:
            try:
                statement = self.context.signer.read(wire)
            except RefusedError as error:
                self.context.refused[error.reason] += 1
                continue
            if isinstance(statement, MemberRecord):
                self._on_record(statement)
            elif isinstance(statement, Revocation):
                self.revocations.apply(statement)
            elif isinstance(statement, AnswerStatement):
                self.detector.on_answer(statement)
            else:
                self._on_failure(statement)

    def _on_failure(self, statement: FailureStatement) -> None:
        context = self.context
        records = self.context.table.records
        if statement.subject == context.local_id:
            self.local_record.refute(statement)
        elif statement.subject not in records or statement.reporter not in records:
            context.refused["unknown-member"] += 1
        elif statement.incarnation > records[statement.subject].incarnation:
            self._unproven.add(statement)
        elif statement.state is FailureState.DEAD:
            self.detector.mark_dead(statement)
        else:
            self.detector.on_suspicion(statement)

    def _on_record(self, record: MemberRecord) -> None:
        """Apply a record if it is newer than the known one.

        The higher incarnation wins. Of two records with one incarnation, the higher digest wins on every member.
        """
        context = self.context
        peer = record.peer_id
        if peer == context.local_id:
            self.local_record.on_record(record)
            return
        if refusal := self.revocations.refuses(record):
            context.refused[refusal] += 1
            return
        known = context.table.records.get(peer)
        departure = context.table.departed.get(peer)
        if known is None:
            if record.state is not MemberState.LEFT:
                self._add(record)
            return
        newest = known.incarnation if departure is None else departure.incarnation
        if record.incarnation > newest:
            self._replace(record)
        elif record.incarnation < newest:
            context.refused["stale"] += 1
        # From here on, the incarnations are equal. Such a record does not bring a departed member back.
        elif departure is not None:
            if departure.statement is None:
                context.broadcasts.heard(peer)
        elif record.digest > known.digest:
            self._replace(record)
        elif record.digest < known.digest:
            context.refused["duplicate-identity"] += 1
        else:
            context.broadcasts.heard(peer)

    def _add(self, record: MemberRecord) -> None:
        context = self.context
        if len(context.table.records) >= MAX_MEMBERS:
            context.refused["too-many-members"] += 1
        else:
            self._put(record, MemberChange.JOINED)

    def _replace(self, record: MemberRecord) -> None:
        context = self.context
        peer = record.peer_id
        departed = peer in context.table.departed
        if record.state is MemberState.LEFT:
            if not departed:
                self.detector.mark_left(record)
        elif departed:
            restarted = record.generation != context.table.records[peer].generation
            self.detector.on_return(context.table.departed[peer], restarted=restarted)
            self._put(record, MemberChange.BACK)
        else:
            refuted = self.detector.on_higher_incarnation(peer, record.incarnation)
            self._put(record, MemberChange.REFUTED if refuted else MemberChange.UPDATED)

    def _put(self, record: MemberRecord, change: MemberChange) -> None:
        context = self.context
        peer = record.peer_id
        context.table.put(record)
        context.broadcasts.add(peer, record.wire)
        context.changed(peer, change)
        if change in (MemberChange.JOINED, MemberChange.BACK):
            self.on_arrival(peer)
            returned = change is MemberChange.BACK
            context.report(MemberJoined(record.name, peer, record.incarnation, returned))
        for statement in self._unproven.take(peer, record.incarnation):
            self._on_failure(statement)
