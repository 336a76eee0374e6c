"""This member's own record: how it changes, refutes a suspicion, and ends when the member leaves.

A *record* is a member's signed description of itself, and its *incarnation* is the record's version number. Only the
member can raise that number, so a new record proves that it is alive and overrides all earlier reports of its failure.
"""

from __future__ import annotations

import dataclasses
import math
from typing import Any

from actors.membership.dissemination import Dissemination
from actors.membership.state.context import MembershipContext
from actors.membership.state.messages import Gossip, RecordRequest
from actors.membership.state.statements import (
    MAX_NUMBER,
    FailureState,
    FailureStatement,
    LocalMember,
    MemberRecord,
    MemberState,
)
from actors.run_events.membership import FailureRefuted, IncarnationRaised

_MIN_RAISE_S = 1.0
"""Two processes with the same identity would raise each other's incarnation endlessly; this limits how often."""


class LocalRecord:
    """Publishes this member's record. Every record has a higher incarnation than the one before.

    Args:
        context: shared state.
        dissemination: spreads each record at once.
        member: what the record says.
        generation: the incarnation with which this process began.
    """

    def __init__(
        self, context: MembershipContext, dissemination: Dissemination, member: LocalMember, generation: int
    ) -> None:
        self._context = context
        self._dissemination = dissemination
        self.member = member
        self._generation = generation
        self._raised_at = self._requested_at = -math.inf

    def update(self, changes: dict[str, Any]) -> None:
        """Publish a record with other values."""
        if not self._context.leaving:
            self.member = dataclasses.replace(self.member, **changes)
            self._publish(self._context.table.local.incarnation + 1)

    def leave(self) -> None:
        """Publish the state `left`, and tell some members at once."""
        context = self._context
        self.update({"state": MemberState.LEFT})
        context.leaving = True
        context.table.local_left(context.now)
        for peer in context.random_members(2 * context.profile.fanout):
            context.send(peer, Gossip((context.table.local.wire,)))

    def refute(self, statement: FailureStatement) -> None:
        """Answer a suspicion or death statement about this member with a higher incarnation.

        A statement above this member's record is true only if an earlier process of this identity published such a
        record. The reporter then has it, and is asked for it; `on_record` continues above it.
        """
        context = self._context
        local = self._context.table.local
        if statement.incarnation < local.incarnation:
            context.refused["stale"] += 1
        elif statement.incarnation > local.incarnation:
            context.refused["unproven"] += 1
            if context.now >= self._requested_at + _MIN_RAISE_S:
                self._requested_at = context.now
                context.send(statement.reporter, RecordRequest(bytes.fromhex(local.peer_id[:16])))
        elif not context.leaving:
            context.awareness.worsen()
            declared_dead = statement.state is FailureState.DEAD
            context.report(FailureRefuted(context.name_of(statement.reporter), declared_dead))
            self._publish(statement.incarnation + 1)

    def on_record(self, record: MemberRecord) -> None:
        """Publish a higher incarnation if others hold a different record of this identity that is not older.

        An earlier process of this identity has made that record, or a second one that runs now.
        """
        context = self._context
        local = self._context.table.local
        if record.incarnation < local.incarnation:
            context.refused["stale"] += 1
            return
        if record.incarnation + 1 >= MAX_NUMBER:
            context.refused["last-incarnation"] += 1
            return
        if record.digest == local.digest or context.leaving or context.now < self._raised_at + _MIN_RAISE_S:
            return
        self._raised_at = context.now
        # If the record is another process's, move this process's generation above it, too.
        if record.generation != self._generation:
            self._generation = record.incarnation + 1
        context.report(IncarnationRaised(record.incarnation))
        self._publish(record.incarnation + 1)

    def _publish(self, incarnation: int) -> None:
        context = self._context
        record = context.signer.sign_record(self.member, self._generation, incarnation)
        context.table.set_local(record)
        context.broadcasts.add(record.peer_id, record.wire)
        context.changed_at = context.now
        self._dissemination.send_now()
