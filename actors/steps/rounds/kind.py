"""The interface for all that differs between kinds of round, and the choice of the kind under way.

An *exact* round counts every microbatch, and repeats lost work. An open run adds *flowing* rounds, which drop it. The
leader, the stage's worker and the averaging do not ask which kind it is: they get their planner, phases and rules from
the current `RoundKind`. A *twin* is a replica that recomputes another one's pass to check it, and the *common weights*
are those of the last commit, before any inner (local) step.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import ClassVar

from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.leader_messages import Plan, ReadyToCommit, StartAveraging
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.admission_queue import AdmissionQueue
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.rounds.exact_averages import AveragingRounds
from actors.steps.rounds.exact_phases import AveragePhase, ExactSlot, WorkPhase
from actors.steps.rounds.exact_planner import Planner
from actors.steps.rounds.exact_work import ExactWork
from actors.steps.rounds.led_slot import LedSlot
from actors.steps.rounds.part_rules import ExactPartRules, PartRules, Replica
from actors.steps.rounds.phases import Phase
from actors.steps.rounds.work import RoundWork, Worker
from actors.steps.shared.step_state import StepContext
from sharding.extensions import Hook


class RoundKind(ABC):
    """Supplies the planner, the phases, the averaging, and the rules for late work and credit."""

    outlasts_convictions: ClassVar[bool]
    """Whether a conviction costs only the work of the convicted member. Otherwise the round begins anew."""

    def __init__(self, context: StepContext) -> None:
        self._context = context

    @property
    def applies(self) -> bool:
        """Whether the round under way can be of this kind."""
        return True

    # Leading

    @abstractmethod
    def slot(self, admission_queue: AdmissionQueue) -> LedSlot:
        """Return what a leader keeps for one slot, with its planner and its view of the averages."""

    @abstractmethod
    def work_phase(self, slot: LedSlot, saver: CheckpointSaver) -> Phase:
        """Return the phase that plans microbatches."""

    @abstractmethod
    def average_phase(self, slot: LedSlot) -> Phase:
        """Return the phase that orders the averages."""

    @property
    @abstractmethod
    def carries_reports(self) -> bool:
        """Whether a leader keeps the members' reports through its own change of view, instead of asking again."""

    def member_reported(self, sender: str, report: MemberReport) -> None:  # noqa: B027
        """A member has reported what it holds. Every kind hears of it, whichever is under way."""

    def member_ready(self, sender: str, message: ReadyToCommit) -> None:  # noqa: B027
        """A member holds its stage's average."""

    # Following

    @abstractmethod
    def work(self, worker: Worker) -> RoundWork:
        """Return what takes a replica's inner steps, and measures its speed."""

    @abstractmethod
    def part_rules(self, replica: Replica) -> PartRules:
        """Return what adds and judges the parts of an average."""

    @abstractmethod
    def fits(self, order: StartAveraging) -> bool:
        """Whether an order that ends a round of local steps is of this kind, and names all that it must."""

    @abstractmethod
    def ends_averages(self, plan: Plan) -> bool:
        """Whether no chunk of an average may be kept after this plan, which is adopted."""

    @abstractmethod
    def wants_report(self, group: frozenset[str]) -> bool:
        """Whether the leader of the newest plan has to hear how far the average with this group has got."""

    @abstractmethod
    def told(self, report: MemberReport) -> MemberReport:
        """Return what a member tells the leader of all that it holds."""

    # Checking work

    @property
    @abstractmethod
    def has_routine_checks(self) -> bool:
        """Whether a twin returns to the common weights only on suspicion; see `CheckOrder.is_routine`."""

    @abstractmethod
    def meets_common_weights(self, index: int, *, is_in_first_plan: bool) -> bool:
        """Whether no honest replica takes an inner step before it has computed a microbatch."""

    @abstractmethod
    def watches_newcomers(self, index: int) -> bool:
        """Whether a microbatch is checked more often if its replica is not confirmed yet."""

    @abstractmethod
    def time_for_checks_s(self, due: float) -> float:
        """Return how long a commit waits for open checks, which were to end by the time `due`."""

    def may_return(self, peer: str) -> bool:
        """Whether a member whose suspension has run out may work again."""
        return True


class ExactRounds(RoundKind):
    """Rounds that wait for every microbatch. Here they have one step, and `local_steps/` makes them longer."""

    outlasts_convictions = False

    def slot(self, admission_queue: AdmissionQueue) -> LedSlot:
        reports = MemberReports(self._context)
        planner = self.planner(reports)
        slot = ExactSlot(self._context, admission_queue, reports, planner, AveragingRounds(self._context, reports))
        reports.excluded |= slot.without_work  # the average would wait for them
        return slot

    def planner(self, reports: MemberReports) -> Planner:
        """Return the planner for the step under way."""
        return Planner(self._context, reports)

    def work_phase(self, slot: LedSlot, saver: CheckpointSaver) -> Phase:
        return WorkPhase(slot, saver)

    def average_phase(self, slot: LedSlot) -> Phase:
        return AveragePhase(slot)

    @property
    def carries_reports(self) -> bool:
        return self._context.mesh.rules.carries_reports

    def work(self, worker: Worker) -> RoundWork:
        return ExactWork(self._context, worker)

    def part_rules(self, replica: Replica) -> PartRules:
        return ExactPartRules(self._context, replica)

    def fits(self, order: StartAveraging) -> bool:
        return False

    def ends_averages(self, plan: Plan) -> bool:
        return plan.drops_averages

    def wants_report(self, group: frozenset[str]) -> bool:
        return not self._context.plan.workers >= group

    def told(self, report: MemberReport) -> MemberReport:
        return report

    @property
    def has_routine_checks(self) -> bool:
        return False

    def meets_common_weights(self, index: int, *, is_in_first_plan: bool) -> bool:
        return is_in_first_plan

    def watches_newcomers(self, index: int) -> bool:
        return True

    def time_for_checks_s(self, due: float) -> float:
        return self._context.setup.min_timeout_s


_LOCAL_ROUNDS: Hook[type[ExactRounds]] = Hook("actors.steps", "round_hooks", "LocalRounds")


class RoundKinds:
    """Exact rounds, and the kinds that extensions add.

    Each decision chooses anew: a run with another kind of round also has exact steps, such as its closing one.
    """

    def __init__(self, context: StepContext, added: Sequence[RoundKind] = ()) -> None:
        has_local_steps = context.setup.averaging.has_local_steps  # `tessera set` cannot change that
        exact_class = _LOCAL_ROUNDS.require("averaging.interval above 1") if has_local_steps else ExactRounds
        self.exact = exact_class(context)
        self.all: tuple[RoundKind, ...] = (self.exact, *added)

    @property
    def current(self) -> RoundKind:
        """The kind of the round under way."""
        return next(kind for kind in reversed(self.all) if kind.applies)
