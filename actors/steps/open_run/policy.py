"""Answers the core's questions about trust with the judge and the bounds on claims, and builds an open run's parts."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.committed_view import Route
from actors.steps.consensus.decision import Decision, MemberReport
from actors.steps.consensus.leader_messages import ReadyToCommit, StartAveraging
from actors.steps.extension import Extension
from actors.steps.open_run.flowing.kind import FlowingRounds, FlowReports
from actors.steps.open_run.holders.custody import HolderCustody
from actors.steps.open_run.holders.placement import HolderPlacement
from actors.steps.open_run.settings import has_flowing_rounds
from actors.steps.open_run.trust import judge, speeds, validations
from actors.steps.open_run.trust import reports as figures
from actors.steps.open_run.trust.events import WorkLeftOut
from actors.steps.open_run.trust.judge import Reachability
from actors.steps.open_run.trust.roles import is_contributor
from actors.steps.open_run.trust.state import OpenRunState
from actors.steps.open_run.wire.messages import LeftOut
from actors.steps.shared.faults import Fault
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_message
from actors.steps.shared.policies import RecoveryRules
from actors.steps.shared.step_state import MAX_REASON, StepContext

MAX_DETAIL = 100
"""Characters of a broken sender rule that a member's owner is told."""
FETCH_TIMEOUTS = 10
FETCH_BYTES_PER_S = 4e6
"""A founder has this many minimum timeouts, and the time at this rate, to fetch its stage from contributors."""


WITH_HOLDERS = RecoveryRules(
    fetches_newest_state=True,
    avoids_slow_transfers=True,  # the providers are on home links
    relies_on_snapshots=True,  # a holder writes one after each round
    waits_for_sites=False,  # `HolderCustody.patience_s` takes its place
    waits_for_slow_writers=True,
    has_deep_pipeline=True,
)


def open_run(context: StepContext) -> Extension:
    """Put an open run's policy into the context, and return its parts and its kind of round."""
    trust = context.trust = OpenRunTrust(context)
    if context.setup.layout.holders:
        context.recovery = WITH_HOLDERS
        context.custody = custody = HolderCustody(context)
        context.placement = HolderPlacement(context, custody)
    if not has_flowing_rounds(context.setup):
        return Extension(lambda core: (trust,))
    flowing = FlowingRounds(context)
    return Extension(
        lambda core: (trust, flowing.memory, FlowReports(context, flowing.memory, core.leader)), (flowing,)
    )


class OpenRunTrust(OpenRunState, Part):
    """Believes founders, and contributors only as far as founders' measurements or other witnesses bear them out."""

    takes_word = False
    custodian = "founder"

    def __init__(self, context: StepContext) -> None:
        OpenRunState.__init__(self)
        Part.__init__(self, context)
        flows = has_flowing_rounds(context.setup)
        self.waits_for_silent_leader = not flows  # a flowing round can do without any member
        self.averages_outlast_orders = flows
        self.weighs_site_links = flows

    @property
    def rounds_flow(self) -> bool:
        return has_flowing_rounds(self._context.setup)

    # Hooks and messages

    def decided(self, change: DecisionChange) -> None:
        """Let old statements expire."""
        if change.next_step or change.rolled_back:
            self.statements.end_round()

    def peer_forgotten(self, peer: str) -> None:
        """It is measured anew if it returns."""
        self.claims.forget(peer)

    def claim_refused(self, peer: str, message: object, wrong: str) -> None:
        """No honest member breaks a sender rule."""
        if self._context.view.member(peer) is not None:
            self.enter_fault(peer, Fault.FALSE_CLAIM, wrong[:MAX_DETAIL])

    @on_message(LeftOut)
    def left_out(self, peer: str, message: LeftOut) -> None:
        """Tell this machine's user what the leader has decided."""
        context = self._context
        if context.view.has_vote(peer):
            context.notify(WorkLeftOut(message.step, context.me.name, message.reason[:MAX_REASON]))
        else:
            context.ignore("a notice from a participant that does not lead")

    # Whom the run relies on

    def founders_among(self, peers: Iterable[str]) -> list[str]:
        return [peer for peer in peers if not is_contributor(self._context, peer)]

    def preferred_workers(self, workers: Iterable[str]) -> list[str]:
        return self.founders_among(workers)

    def may_change_stage(self, peer: str) -> bool:
        """The last founder of a stage may not."""
        view = self._context.view
        member = view.member(peer)
        if member is None:
            return True
        return self.founders_among(replica.peer_id for replica in view.replicas(member.stage)) != [peer]

    def honours_admission(self, timeline: int) -> bool:
        return timeline == self._context.setup.first_timeline

    def stages_missing(self, missing: Sequence[int]) -> None:
        """Give a founder that is back some time to fetch its stage. Contributors may say for ever that they have it."""
        context = self._context
        setup = context.setup
        if setup.layout.holders:  # they have deadlines of their own
            return
        deadlines = context.times.fetch_ends_by
        assigned = context.decision.assignments
        back = {assigned[peer][-1] for peer in self.founders_among(assigned.keys() & context.peers.reachable)}
        for stage in deadlines.keys() - back.intersection(missing):
            del deadlines[stage]
        for stage in back.intersection(missing):
            limit_s = FETCH_TIMEOUTS * setup.min_timeout_s + setup.needs(stage) / FETCH_BYTES_PER_S
            if (left := deadlines.setdefault(stage, context.now + limit_s) - context.now) > 0:
                context.timeouts.after(context.now, ("lost",), min(left, setup.min_timeout_s), "")

    def may_use_store(self, peer: str) -> bool:
        """Checkpoints have the reserved stages, too."""
        return not is_contributor(self._context, peer)

    def may_restore_stage(self, peer: str) -> bool:
        """A contributor could bring any weights."""
        return not is_contributor(self._context, peer)

    def is_overdue_source(self, peer: str, stage: int) -> bool:
        """Without a deadline, a contributor could put off a rollback for ever by claiming to have the state."""
        context = self._context
        deadline = context.times.fetch_ends_by.get(stage)
        return deadline is not None and context.now >= deadline and is_contributor(context, peer)

    # What members say about the run

    def has_say(self, peer: str) -> bool:
        """Otherwise any stranger could end the run."""
        return not is_contributor(self._context, peer)

    def vouches_for_decisions(self, peer: str) -> bool:
        """One person can be any number of contributors."""
        return not is_contributor(self._context, peer)

    def may_lie(self, peer: str) -> bool:
        return is_contributor(self._context, peer)

    def hidden_role(self, proposal: Decision, peer: str) -> str:
        if is_contributor(self._context, peer) and peer not in proposal.contributors:
            return f"it hides that peer {peer[:12]} is a contributor"
        return ""

    # What a member's own failures mean

    def shows_divergence(self, peer: str) -> bool:
        """Nothing is known about a contributor's hardware."""
        return not is_contributor(self._context, peer)

    def is_blamed_for_exceptions(self, peer: str) -> bool:
        """A contributor's exception cannot end the run, so only a suspension keeps it from recurring."""
        return is_contributor(self._context, peer)

    def is_suspended_briefly(self, peer: str) -> bool:
        return not is_contributor(self._context, peer)

    # What members say about each other

    def counts_against(self, witness: str, subject: str) -> bool:
        """A contributor cannot testify about a founder."""
        return not is_contributor(self._context, witness) or is_contributor(self._context, subject)

    def needs_second_witness(self, witness: str) -> bool:
        return is_contributor(self._context, witness)

    def outranks(self, witness: str, accused: str) -> bool:
        return is_contributor(self._context, accused) and not is_contributor(self._context, witness)

    def is_heard(self, peer: str) -> bool:
        return judge.is_heard(self._context, peer)

    def is_corroborated(self, witnesses: Collection[str]) -> bool:
        return judge.is_corroborated(self._context, witnesses)

    def hear(self, witness: str, subject: str, fault: Fault, *, has_cost: bool = True) -> bool:
        return judge.hear(self._context, witness, subject, fault, has_cost=has_cost)

    def enter_fault(self, peer: str, fault: Fault, detail: str = "") -> None:
        judge.enter_fault(self._context, peer, fault, detail)

    def link_policy(self) -> Reachability:
        return Reachability(self._context)

    # What members say about their speed

    def believed_speeds(self, claims: Mapping[str, float]) -> dict[str, float]:
        return speeds.learn_speeds(self._context, claims)

    def speed_told(self, peer: str, tokens_per_s: float) -> None:
        speeds.note_told_speed(self._context, peer, tokens_per_s)

    def microbatch_returned(self, replicas: Route, released_at: float) -> None:
        speeds.note_trip(self._context, replicas, released_at)

    # What members say about their results

    @property
    def wants_own_losses(self) -> bool:
        return figures.tells_own_losses(self._context)

    def loss_sums(self, order: StartAveraging, counted: Mapping[int, float]) -> tuple[float, ...]:
        return figures.loss_sums(self._context, order, counted)

    def validation_policy(self, origins: Sequence[str], stages: Sequence[Sequence[str]]) -> validations.Validations:
        return validations.Validations(self._context, origins, stages)

    def announced_losses(self, reports: Mapping[str, MemberReport], step: int) -> tuple[float, ...]:
        return validations.announced_losses(self._context, reports)

    def believed_plans(self, reports: Mapping[str, MemberReport]) -> Mapping[str, MemberReport]:
        """One contributor's word gives no validation figures."""
        if not self._context.decision.contributors:
            return reports
        validated = validations.announced_losses(self._context, reports)
        return {
            peer: replace(report, routes=replace(report.routes, validated=validated))
            for peer, report in reports.items()
        }

    def believed_report(self, peer: str, report: ReadyToCommit) -> ReadyToCommit:
        return figures.with_possible_rates(self._context, peer, report)

    # What a commit records

    def recorded_losses(
        self, order: StartAveraging, reports: Mapping[str, ReadyToCommit], told: Sequence[float]
    ) -> Sequence[float]:
        return figures.bounded_losses(self._context, order, reports, told)

    def recorded_reports(self, order: StartAveraging, reports: Mapping[str, ReadyToCommit]) -> dict[str, ReadyToCommit]:
        return figures.bounded_reports(self._context, order, reports)

    def with_faults(self, record: CommitRecord) -> CommitRecord:
        return judge.with_faults(self._context, record)
