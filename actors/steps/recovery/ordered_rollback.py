"""Lets an extension send the run back to a checkpoint on somebody's order, as a club's trustees can.

The leader's work phase asks `OrderedRollback` before it plans. The core's own class knows of no such order.
"""

from __future__ import annotations

from collections.abc import Callable

from actors.steps.consensus.decision import Decision
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.admission_queue import AdmissionQueue
from actors.steps.recovery.rollback import NoRollback
from actors.steps.shared.step_state import StepContext
from sharding.extensions import Hook


class OrderedRollback:
    """Proposes nothing: the orders of a run's owner only change settings."""

    def proposal(self, member_reports: MemberReports, admission_queue: AdmissionQueue) -> Decision | NoRollback | None:
        """Return the decision that settles an order to go back, or why there is none yet; None without an order."""
        return None


_OTHER_ROLLBACK: Hook[Callable[[StepContext], OrderedRollback | None]] = Hook(
    "actors.steps", "step_hooks", "ordered_rollback"
)


def ordered_rollback(context: StepContext) -> OrderedRollback:
    """Return what carries out orders to go back, for the leader of one slot."""
    for make in _OTHER_ROLLBACK.all():
        if (rollback := make(context)) is not None:
            return rollback
    return OrderedRollback()
