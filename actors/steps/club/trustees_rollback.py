"""Returns a club's run to the checkpoint that its trustees have chosen.

Their choice arrives as an order to change settings. The leader of a slot lists the checkpoints, and proposes one
decision that both returns to the chosen one and settles the order.
"""

from __future__ import annotations

import math
from dataclasses import replace

from actors.run_events.steering import ChosenCheckpointMissing
from actors.steps.consensus.decision import Decision
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.admission_queue import AdmissionQueue
from actors.steps.recovery.ordered_rollback import OrderedRollback
from actors.steps.recovery.rollback import NoRollback, can_remember, checkpoint_rollback, rollback_to
from actors.steps.shared.effects import ListCheckpoints
from actors.steps.shared.steering_rules import is_valid, ordered_change
from actors.steps.shared.step_state import StepContext

SEARCH_TIMEOUTS = 3.0
"""Members that have just started need some time to exchange their manifests: this many minimum timeouts."""


class TrusteesRollback(OrderedRollback):
    """Carries out `checkpoint.resume_commit` of a `tessera set`, also while a stage is missing."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._since = math.inf
        """When this leader has first seen the order."""
        self._listed_at = -math.inf

    def proposal(self, member_reports: MemberReports, admission_queue: AdmissionQueue) -> Decision | NoRollback | None:
        """Return the decision that settles the order, or why there is none yet; None without such an order.

        Orders are decided one after the other. So one whose checkpoint is gone is decided too, as a return to the step
        under way. Otherwise it would block all later ones.
        """
        context = self._context
        order = context.change_order
        commit = None if order is None else context.setup.changes.commit_to_return_to(order)
        if order is None or commit is None or not is_valid(context, order):
            return None
        self._since = min(self._since, context.now)
        if context.now >= self._listed_at + context.setup.heartbeat_s:
            self._listed_at = context.now
            context.out.append(ListCheckpoints())
        missing = member_reports.missing_stages()
        result: Decision | NoRollback = NoRollback("the checkpoints are being listed")
        if context.saved.listed_at >= self._since:
            result = checkpoint_rollback(context, member_reports, admission_queue, missing, listed=True, commit=commit)
        is_overdue = context.now >= self._since + SEARCH_TIMEOUTS * context.setup.min_timeout_s
        if isinstance(result, NoRollback) and is_overdue and not missing:
            staying = rollback_to(context, context.view.members, context.step, None)
            if not can_remember(context, staying):
                return None
            context.notify(ChosenCheckpointMissing(context.step, commit, result.reason))
            result = staying
        if isinstance(result, NoRollback):
            context.timeouts.after(context.now, ("start",), context.setup.heartbeat_s, "")
            return result
        return replace(result, changes=(*result.changes, ordered_change(context, order, result.step)))
