"""Puts the parts of flowing rounds together."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property

from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.leader_messages import Plan, ReadyToCommit, StartAveraging
from actors.steps.member.leader import Leader
from actors.steps.open_run.flowing.averages import FlowAverages
from actors.steps.open_run.flowing.ledger import is_among
from actors.steps.open_run.flowing.memory import FlowMemory
from actors.steps.open_run.flowing.part_rules import FlowPartRules
from actors.steps.open_run.flowing.phases import FlowAveragePhase, FlowSlot, FlowWorkPhase
from actors.steps.open_run.flowing.planner import FlowPlanner
from actors.steps.open_run.flowing.work import FlowWork
from actors.steps.open_run.wire.messages import PassLog, SlicesLate
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.admission_queue import AdmissionQueue
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.rounds.kind import RoundKind
from actors.steps.rounds.led_slot import LedSlot
from actors.steps.rounds.part_rules import PartRules, Replica
from actors.steps.rounds.phases import LeaderPhase, Phase
from actors.steps.rounds.work import RoundWork, Worker
from actors.steps.shared.part import Part, on_message
from actors.steps.shared.step_state import StepContext


class FlowingRounds(RoundKind):
    """Rounds that end with what has arrived."""

    outlasts_convictions = True

    @cached_property
    def memory(self) -> FlowMemory:
        """What a leader keeps from slot to slot."""
        return FlowMemory(self._context)

    @property
    def applies(self) -> bool:
        context = self._context
        if not context.setup.trains or context.setup.hosted:
            return False
        return context.step >= 0 and context.is_local(context.step)

    def slot(self, admission_queue: AdmissionQueue) -> LedSlot:
        reports = MemberReports(self._context)
        planner = FlowPlanner(self._context, reports, self.memory)
        averages = FlowAverages(self._context, reports, self.memory)
        return FlowSlot(self._context, admission_queue, reports, planner, averages)

    def work_phase(self, slot: LedSlot, saver: CheckpointSaver) -> Phase:
        return FlowWorkPhase(slot, saver)

    def average_phase(self, slot: LedSlot) -> Phase:
        return FlowAveragePhase(slot)

    @property
    def carries_reports(self) -> bool:
        return True

    def member_reported(self, sender: str, report: MemberReport) -> None:
        self.memory.ledger.add_report(sender, report)

    def member_ready(self, sender: str, message: ReadyToCommit) -> None:
        self.memory.add_downlink(sender, message.profile.down_bytes_per_s)

    def may_return(self, peer: str) -> bool:
        return self.memory.standings.may_return(peer)

    def work(self, worker: Worker) -> RoundWork:
        return FlowWork(self._context, worker)

    def part_rules(self, replica: Replica) -> PartRules:
        return FlowPartRules(self._context, replica)

    def fits(self, order: StartAveraging) -> bool:
        return order.flow is not None and order.attempts is not None

    def ends_averages(self, plan: Plan) -> bool:
        flow = self._context.plan.flow
        return flow is not None and not flow.is_over

    def wants_report(self, group: frozenset[str]) -> bool:
        flow = self._context.plan.flow
        return flow is not None and is_among(self._context, flow.wants_report)

    def told(self, report: MemberReport) -> MemberReport:
        # Work is in the logs. A new leader believes only founders, and only voters have all routes.
        context = self._context
        if context.plan.flow is None:
            return replace(report, counted={})
        routes = context.route_table(context.plan.routes if context.paxos.is_voter else {})
        return replace(report, counted={}, routes=replace(routes, flow=context.plan.flow))

    @property
    def has_routine_checks(self) -> bool:
        return True

    def meets_common_weights(self, index: int, *, is_in_first_plan: bool) -> bool:
        return index < self._context.setup.num_microbatches

    def watches_newcomers(self, index: int) -> bool:
        # Later steps can confirm nobody. They are watched by their losses, which costs no uplink.
        return index < self._context.setup.num_microbatches

    def time_for_checks_s(self, due: float) -> float:
        return max(0.0, due - self._context.now)


class FlowReports(Part):
    """Brings what members report during a flowing round to the ledger, and to the leader's phase if that flows."""

    def __init__(self, context: StepContext, memory: FlowMemory, leader: Leader) -> None:
        super().__init__(context)
        self._memory = memory
        self._leader = leader

    @on_message(PassLog)
    def work_logged(self, sender: str, message: PassLog) -> None:
        """A member says what it has computed. Voters that do not lead keep that, too."""
        self._memory.add_log(sender, message)

        def logged(phase: Phase) -> LeaderPhase:
            if isinstance(phase, FlowWorkPhase | FlowAveragePhase):
                return phase.work_logged(sender, message)
            return phase.name

        self._leader.advance(logged)

    @on_message(SlicesLate)
    def slices_late(self, sender: str, message: SlicesLate) -> None:
        """A replica says who is behind in its average."""
        self._leader.advance(
            lambda phase: phase.slices_late(sender, message) if isinstance(phase, FlowAveragePhase) else phase.name
        )
