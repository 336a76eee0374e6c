"""The leader's bookkeeping of an average: who is ready to commit, and what follows when all are.

The average phase calls `begin` for the order, `add` for each member's `ReadyToCommit`, and `outcome` once all have
come. If the replicas of every stage report the same average, the outcome is the commit to propose. Otherwise the
average is repeated, in the end without the members that contradict the others. In this file a *round* is one such try
at averaging, of which a slot may need several. The subclass in `exact_averages.py` builds the order, and an open run
has its own.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from actors.steps.averaging.ownership import weights_for
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.leader_messages import AveragingStalled, ReadyToCommit, StartAveraging
from actors.steps.consensus.message_size import MAX_BYTES
from actors.steps.consensus.room import FIXED, PACKED_WORK
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.rounds.commit_proposal import (
    commit_record,
    contradicting,
    disagreement,
    dissenters,
    round_record,
    step_decision,
)
from actors.steps.rounds.signed_averages import disproved, has_signed, statement_of
from actors.steps.shared.faults import Fault
from actors.steps.shared.policies import ReduceTree
from actors.steps.shared.step_state import StepContext
from sharding.plan.pairs import NO_TALLY, PairTally

MAX_MISMATCHES = 2
"""A step is averaged again this often when the replicas' reports do not match. Then it continues without those that
contradict others; if there are none, the run fails."""
MAX_STALLS = 2
"""A member that stalls averaging this often in a step is excluded from it."""


@dataclass(frozen=True)
class AveragingOutcome:
    """What follows when all members of the round are ready."""

    decision: Decision | None = None
    """The commit to propose."""
    error: str = ""
    """Why averaging has to be repeated."""
    fatal: bool = False
    """Whether the run fails because of this error."""
    diverged: bool = False
    """Whether the error is that the gradient is not finite."""
    dissenters: dict[str, str] | None = None
    """Members whose parameters differ from the rest of their stage -> hash of these parameters."""
    contradicting: dict[str, str] = field(default_factory=dict)
    """Members without which the step continues, as they contradict others again and again -> how."""
    disputed: tuple[int, ...] = ()
    """Stages whose replicas report different parameters again and again, without a majority."""
    fault: Fault | None = Fault.EXCLUDED
    """What is held against the `contradicting`; None if they are only suspects."""


def is_too_large(decision: Decision) -> bool:
    """Whether a proposal would not fit a message."""
    return decision.weight > MAX_BYTES - FIXED.weight


class RoundAverages(ABC):
    """The rounds of one slot, one after the other.

    Args:
        context: shared state.
        member_reports: who works in this slot, and what they have counted.
    """

    def __init__(self, context: StepContext, member_reports: MemberReports) -> None:
        self._context = context
        self._member_reports = member_reports
        self._order: StartAveraging | None = None
        self.members: frozenset[str] = frozenset()
        """Participants of the round."""
        self.reports: dict[str, ReadyToCommit] = {}
        self._advancing: set[str] = set()
        """Members that have reported progress since the round last got more time."""
        self._wrong = 0
        """How often the reports did not match in this slot."""
        self._counted_at = 0.0
        """When every stage had counted every microbatch."""

    @abstractmethod
    def begin(self, number: int, length: int = 1) -> StartAveraging:
        """Begin to average what `length` steps have done; return the order for the members."""

    def _weights(self, group: Sequence[str]) -> tuple[int, ...]:
        """Return how many chunks each replica should add, by its uplink; see `averaging/ownership.py`."""
        context = self._context
        rates = context.speeds.uplinks(group)
        weights = context.mesh.tree_weights(rates)
        return weights_for(rates) if weights is None else weights

    @property
    def can_resume(self) -> bool:
        """Whether the stages go on with this round if other orders interrupt it."""
        return self._order is not None and self._order.attempts is not None

    @abstractmethod
    def give_up(self) -> None:
        """Note that the averages of this order are wrong, so that none of their chunks is kept."""

    def stop(self) -> None:
        """End the round."""
        self._order = None
        self.members = frozenset()
        self.reports = {}

    def is_current(self, sender: str, message: ReadyToCommit | AveragingStalled) -> bool:
        """Whether a message is about this round, from a member of it. Each ballot has its own order numbers."""
        order = self._order
        wanted = (order.slot, order.ballot, order.number) if order is not None else None
        return sender in self.members and (message.slot, message.ballot, message.number) == wanted

    def advances(self, sender: str, number: tuple[int, int, int]) -> bool:
        """Note that a member reports progress in the average of order `number`. Return whether to extend the timeout.

        That takes reports from more than `view.tolerated` members, none of them a contributor.
        """
        order = self._order
        is_believed = sender in self.members and sender not in self._context.decision.contributors
        if order is not None and number == (order.slot, order.ballot, order.number) and is_believed:
            self._advancing.add(sender)
        enough = len(self._advancing) > self._context.view.tolerated
        if enough:
            self._advancing.clear()
        return enough

    def expected(self, peer: str) -> set[int]:
        """Microbatches that a participant must have counted."""
        return set(self._order.work.get(peer, ())) if self._order is not None else set()

    def add(self, sender: str, message: ReadyToCommit) -> bool:
        """Add a report; returns whether all members are ready."""
        self.reports[sender] = message
        if not self._context.mesh.rules.records_all_profiles:
            self._learn_uplink(sender, message)
        return len(self.reports) >= len(self.members) and self.members <= self.reports.keys()

    def _learn_uplink(self, sender: str, message: ReadyToCommit) -> None:
        """Record the sender's uplink from its report. An idle contributor has sent too little to measure it."""
        idle = () if self._order and self._order.work.get(sender) else self._context.decision.contributors
        self._context.speeds.learn_uplinks({sender: message.profile.up_bytes_per_s}, idle)

    def outcome(
        self,
        validated: Sequence[float],
        *,
        closing: bool,
        step_losses: Sequence[float] = (),
        held_out: PairTally = NO_TALLY,
    ) -> AveragingOutcome:
        """Return what follows now that all are ready.

        Args:
            validated: losses of the validation microbatches.
            closing: nothing was trained in this step.
            step_losses: with local steps, the loss of each.
            held_out: the margins of the validation, in preference tuning.
        """
        context = self._context
        member_reports = self._member_reports
        order = self._order
        reports = self.reports
        assert order is not None
        # First check that the reports agree. Only if they do, build the commit's record and the decision.
        if dissenting := dissenters(order, reports, context.decision.contributors):
            return AveragingOutcome(dissenters={peer: reports[peer].parameter_hash for peer in sorted(dissenting)})
        wrong = disagreement(context, order, reports, closing=closing)
        norm = math.sqrt(sum(reports[group[0]].sum_of_squares for group in order.groups.values()))
        diverged = not wrong and not math.isfinite(norm)
        if diverged:
            wrong = f"the gradient norm is {norm}; lower optimizer.lr"
        if wrong:
            return self._mismatch(order, wrong, diverged=diverged)
        if context.view.tolerated and not closing and (unsigned := self._unsigned(order)):
            reasons = dict.fromkeys(unsigned, "it has not signed the average that it reports")
            return AveragingOutcome(error=f"{context.names(unsigned)} cannot take part", contradicting=reasons)
        is_local = order.has_local_steps
        microbatches = range(0 if closing else context.setup.num_microbatches)
        losses = step_losses if is_local else [member_reports.counted.loss(index) for index in microbatches]
        sources = [context.name(peer) for peer in member_reports.workers() if member_reports.reports[peer].data_ok]
        losses = context.trust.recorded_losses(order, reports, losses)
        record = commit_record(
            context, context.trust.recorded_reports(order, reports), norm, losses, validated, sources, self._counted_at
        )
        if context.setup.train.has_pairs:
            tally = sum((reports[peer].tally for peer in order.groups[context.last_stage]), NO_TALLY)
            record = replace(record, tally=tally, validation_tally=held_out)
        record = round_record(context, record, losses, order.packed) if is_local else record
        self._enter_faults()
        record = context.trust.with_faults(record)
        decision = self._completed(step_decision(context, order, reports, record, closing=closing))
        # `LocalProgress.is_full` ends a round at half of its room, so only repeats of most of it get here.
        if order.packed is not None and len(order.packed.data) > PACKED_WORK.nbytes and is_too_large(decision):
            error = "so much of the round was repeated that its record does not fit a message; lower averaging.interval"
            return AveragingOutcome(error=error, fatal=True)
        return AveragingOutcome(decision)

    def _enter_faults(self) -> None:
        """Record a fault for each member that has sat the round out over a broken link which only it has reported."""
        context = self._context
        for peer, other in self._member_reports.reachability.giving_way.items():
            context.trust.enter_fault(peer, Fault.UNCONFIRMED, f"it says that it cannot reach {context.name(other)}")

    @abstractmethod
    def _completed(self, decision: Decision) -> Decision:
        """Return the commit with what only this kind of round can tell."""

    def _seated(self, group: Sequence[str], weights: tuple[int, ...]) -> tuple[tuple[str, ...], ReduceTree | None]:
        """Return a group in the order of its places in the all-reduce, and the tree that a large stage needs."""
        return self._context.mesh.seated(group, weights)

    def _unsigned(self, order: StartAveraging) -> list[str]:
        """Return the replicas whose reports lack a valid signature of their average."""
        unsigned = []
        for group in order.groups.values():
            for peer in group:
                report = self.reports[peer]
                average = (report.average_hash, report.sum_of_squares)
                statement = statement_of(self._context, peer, average, group, order.work, order.length)
                if not has_signed(self._context, peer, statement, report.signed, 0.0):
                    unsigned.append(peer)
        return unsigned

    def _mismatch(self, order: StartAveraging, error: str, *, diverged: bool) -> AveragingOutcome:
        """Return the outcome of reports that do not match: average again, perhaps without some members.

        Replicas that signed sums prove wrong are left out at once. After more than `MAX_MISMATCHES`, the minority of
        each stage is left out, or else an open run's contributors. If there is nobody to leave out, the run fails.
        """
        self._wrong += 1
        left_out = disproved(self._context.proofs, order, self.reports, seated=self._seated)
        if left_out or self._wrong <= MAX_MISMATCHES:
            return AveragingOutcome(error=error, diverged=diverged, contradicting=left_out, fault=Fault.WRONG_AVERAGE)
        left_out = contradicting(self._context, order, self.reports)
        infinite = [peer for peer, report in self.reports.items() if not math.isfinite(report.sum_of_squares)]
        if diverged and len(infinite) <= self._context.view.tolerated:
            left_out = dict.fromkeys(infinite, "it alone reports a gradient that is not finite")
        contributors = self._context.decision.contributors & self._context.view.peers
        fault = Fault.EXCLUDED if left_out else None
        if not left_out:  # contributors must not end the run
            suspects = sorted(contributors.intersection(self.reports))
            left_out = dict.fromkeys(suspects, "its stage has no usable average with its contributors")
        hashes = {stage: {self.reports[peer].parameter_hash for peer in group} for stage, group in order.groups.items()}
        disputed = tuple(stage for stage, stage_hashes in hashes.items() if len(stage_hashes) > 1)
        return AveragingOutcome(
            error=error, fatal=not left_out, diverged=diverged, contradicting=left_out, disputed=disputed, fault=fault
        )
