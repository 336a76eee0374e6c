"""Attaches local steps to the step protocol."""

from __future__ import annotations

from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.local_steps.inner_steps import LocalWork
from actors.steps.local_steps.phase import LocalWorkPhase
from actors.steps.local_steps.planner import LocalPlanner
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.rounds.exact_planner import Planner
from actors.steps.rounds.kind import ExactRounds
from actors.steps.rounds.led_slot import LedSlot
from actors.steps.rounds.phases import Phase
from actors.steps.rounds.work import RoundWork, Worker


class LocalRounds(ExactRounds):
    """Exact rounds of several steps. The steps that calibrate a codec, and the closing one, stay the core's."""

    def planner(self, reports: MemberReports) -> Planner:
        context = self._context
        return LocalPlanner(context, reports) if context.is_local(context.step) else super().planner(reports)

    def work_phase(self, slot: LedSlot, saver: CheckpointSaver) -> Phase:
        if isinstance(slot.planner, LocalPlanner):
            return LocalWorkPhase(slot, saver)
        return super().work_phase(slot, saver)

    def work(self, worker: Worker) -> RoundWork:
        return LocalWork(self._context, worker)

    def fits(self, order: StartAveraging) -> bool:
        if order.gaps:
            return False
        if order.absent is not None:  # it sees only its own microbatches, and signs the length instead
            return self._context.cuts_orders
        count = order.length * self._context.setup.num_microbatches
        return all(sum(len(order.work.get(peer, ())) for peer in group) == count for group in order.groups.values())
