"""Carries the record of faults from round to round, and from leader to leader."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from actors.run_events.flow import WorkResumed
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.core.fault_kinds import Fault
from actors.steps.core.hooks import DecisionChange
from actors.steps.core.part import Part
from actors.steps.core.step_state import StepContext
from actors.steps.faults.judge import enter_fault, enter_unconfirmed

MAX_DETAIL = 100


def with_faults(context: StepContext, record: CommitRecord) -> CommitRecord:
    """Return a commit's record with the entries of contributors, for later leaders, the door and the page."""
    enter_unconfirmed(context)
    return replace(record, faults=context.faults.published(context.decision.contributors, context.name))


class FaultKeeper(Part):
    """Takes over the entries that each commit has, and ends suspensions. Writes `context.faults`.

    Args:
        context: shared state.
        may_return: whether a member whose suspension has run out may work again.
    """

    def __init__(self, context: StepContext, may_return: Callable[[str], bool]) -> None:
        super().__init__(context)
        self._may_return = may_return

    def claim_refused(self, peer: str, message: object, wrong: str) -> None:
        """No honest member breaks a sender rule."""
        if self._context.view.member(peer) is not None:
            enter_fault(self._context, peer, Fault.FALSE_CLAIM, wrong[:MAX_DETAIL])

    def decided(self, change: DecisionChange) -> None:
        """End the round in the record."""
        context = self._context
        if not (change.next_step or change.rolled_back):
            return
        if (record := change.decision.record) is not None:
            context.faults.adopt(entry for entry in record.faults if entry.peer in change.decision.contributors)
        for peer in context.faults.end_round(context.view.peers, self._may_return):
            if context.leader.peer_id == context.me.peer_id:
                context.notify(WorkResumed(context.step, context.name(peer)))
