"""What the leader of a slot knows about its members: their reports, and what each has counted.

The leader plans a step from the `MemberReport` of each member. A member has *counted* a microbatch if that gradient is
in its sum. A *worker* is a reachable member that holds the step's parameters and is not excluded. In an open run,
*founders* are the trusted members, and *contributors* the others. `MemberReports` says who can work,
`counted_microbatches.py` which microbatches are missing or counted twice, and `stage_attempts.py` how far each average
has got.

A member is left out of a step in one of two ways. It is `excluded` for a fault, until the step ends or cannot do
without it (`readmit`). Or it is `disconnected` for a broken link, which is judged anew from the newest reports. A
*reset* tells a worker to discard its gradients, for example because another replica has counted the same microbatch.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from actors.steps.consensus.decision import MemberReport
from actors.steps.pipeline.counted_microbatches import CountedMicrobatches
from actors.steps.pipeline.stage_attempts import StageAttempts
from actors.steps.shared.faults import Fault
from actors.steps.shared.founders import founders_among
from actors.steps.shared.reachability import disconnected, find_route, most_stranded
from actors.steps.shared.step_state import StepContext

MAX_RESETS = 4
"""After more resets in a slot, workers must reach all workers of neighbouring stages. A higher value repeats more work
if some cannot; a lower one excludes them more often although their work would count."""


class MemberReports:
    """The newest report of each member in one slot, and what follows from them."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self.reports: dict[str, MemberReport] = {}
        self.counted = CountedMicrobatches(context.setup.stages, self.stage_of)
        self.attempts = StageAttempts(lambda peer: not context.trust.may_lie(peer))
        self.resetting: dict[str, int] = {}
        """Workers that were told to discard what they counted -> number of that order."""
        self.resets = 0
        """How often a worker was told to discard its gradients in this slot."""
        glitching = {peer for peer in context.faults.suspended if context.faults.cause(peer) is Fault.NOT_FINITE}
        self.excluded: set[str] = (context.faults.excluded_from_round | glitching) & context.view.peers
        """Excluded from this step, as they are suspended, stalled averaging or hold wrong parameters."""
        self._excluded_last = ""
        self.disconnected: set[str] = set()
        """Excluded as long as they cannot reach others that they need."""
        self.reachability = context.trust.link_policy()

    def stage_of(self, peer: str) -> int | None:
        """Return the stage of a member."""
        member = self._context.view.member(peer)
        return member.stage if member is not None else None

    def assume(self) -> None:
        """Begin without reports, right after a commit: those who averaged it have the parameters, and no work yet."""
        context = self._context
        decision = self._context.decision
        for peer in decision.holders:
            member = context.view.member(peer)
            if member is None:
                continue
            speed = decision.record.throughput.get(member.name, 0.0) if decision.record else 0.0
            data_ok = decision.record is not None and member.name in decision.record.sources
            self.reports[peer] = MemberReport(
                member.generation, context.step, {}, speed, data_ok, context.setup.config_hash
            )

    def carry_over(self, before: MemberReports, admitted: Mapping[str, MemberReport]) -> None:
        """Begin with what this leader knew in the slot before, which has changed members or assignments.

        Those that were left out report again when a plan does not count on them.

        Args:
            before: of that slot, in which no reset was under way.
            admitted: reports with which participants have asked to be admitted.
        """
        view = self._context.view
        left_out = before.excluded | before.disconnected
        for peer, report in (*before.reports.items(), *admitted.items()):
            if view.is_admitted(peer, report.generation) and peer not in left_out:
                self.reports[peer] = report
        self.counted = before.counted
        self.attempts = before.attempts
        for peer in sorted(self.counted.counted.keys() - (self.reports.keys() - admitted.keys())):
            self.counted.forget(peer)
            self.attempts.forget(peer)
        self.forget_unreachable()

    def take(self, peer: str, report: MemberReport) -> None:
        """Record the microbatches and the averaging progress in a report. If it is of another step, forget them."""
        if report.commit == self._context.step:
            most = self._context.most_microbatches
            known = self.counted.counted.get(peer, {})
            # A long round's report lacks the single losses of its earlier steps, so prefer those that are known here.
            counted = {index: known.get(index, loss) for index, loss in report.earlier_counted.items()} | report.counted
            self.counted.report(peer, {index: loss for index, loss in counted.items() if index < most})
            self.attempts.heard(peer, report.averaged)
        else:
            self.counted.forget(peer)
            self.attempts.forget(peer)

    def update(self, peer: str, report: MemberReport) -> None:
        """Take a newer report. If the member was told to discard what it counted, the report counts only after that."""
        self.reports[peer] = report
        self.reachability.reported(peer, report.unreachable)
        if self.resetting.get(peer, -1) <= report.last_order:
            self.resetting.pop(peer, None)
        if peer not in self.resetting:
            self.take(peer, report)

    def speed_changed(self, peer: str, tokens_per_s: float) -> None:
        """Record a member's new speed for later plans."""
        if peer in self.reports:
            self.reports[peer] = replace(self.reports[peer], tokens_per_s=tokens_per_s)

    def known_of(self, peer: str) -> tuple[object, ...]:
        """Return a value that changes if a member's report calls for a new plan, apart from what it has counted.

        It includes all disconnected members, since one member's report may disconnect others.
        """
        works = self.is_worker(peer)
        report = self.reports.get(peer)
        cut_off = set(filter(self.is_worker, report.unreachable)) if report is not None else set()
        has_data = works and self.reports[peer].data_ok
        return works, peer in self.resetting, cut_off, has_data, set(self.disconnected), self.reachability.awaits(peer)

    def forget_unreachable(self) -> list[str]:
        """Forget members that orders cannot reach, also since they have promised a higher ballot; returns them."""
        context = self._context
        lost = sorted(self.reports.keys() - (context.peers.reachable - context.paxos.voters_ahead))
        for peer in lost:
            del self.reports[peer]
            self.attempts.forget(peer)
            self.counted.forget(peer)
            self.resetting.pop(peer, None)
        return lost

    def exclude(self, peer: str) -> None:
        """Leave a member out of this step."""
        self.excluded.add(peer)
        self._excluded_last = peer
        self.resetting.pop(peer, None)
        self.counted.forget(peer)

    def is_worker(self, peer: str) -> bool:
        """Whether a peer is among the `workers`."""
        context = self._context
        report = self.reports.get(peer)
        if report is None or report.commit != context.step or peer in self.excluded or peer in self.disconnected:
            return False
        return peer in context.peers.reachable and context.view.member(peer) is not None

    def workers(self) -> list[str]:
        """Return members that hold the step's parameters and are not excluded."""
        context = self._context
        reports = self.reports
        able = context.peers.reachable - self.excluded - self.disconnected
        step = context.step
        return [
            member.peer_id
            for member in context.view.members
            if member.peer_id in able and member.peer_id in reports and reports[member.peer_id].commit == step
        ]

    def active_workers(self) -> list[str]:
        """Return workers that get microbatches: spares only if no other replica of their stage can."""
        return self._context.without_idle_spares(self.workers())

    def origins(self) -> list[str]:
        """Return workers with the run's corpus: active ones of stage 0 if there are any, else active ones, else all."""
        able = [peer for peer in self.workers() if self.reports[peer].data_ok]
        active = [peer for peer in self.active_workers() if self.reports[peer].data_ok]
        return [peer for peer in active if self.stage_of(peer) == 0] or active or able

    def served_stages(self) -> set[int]:
        """Return stages with at least one worker."""
        return {stage for peer in self.workers() if (stage := self.stage_of(peer)) is not None}

    def missing_stages(self) -> list[int]:
        """Return stages without a worker; in an open run, also those whose workers are all contributors."""
        served = {self.stage_of(peer) for peer in founders_among(self._context, self.workers())}
        return [stage for stage in range(self._context.setup.stages) if stage not in served]

    def readmit(self) -> set[str]:
        """Take back the excluded members that the step cannot do without, and return them.

        They are needed if a stage has no worker, if activations cannot pass, or if nobody reads the corpus.
        """
        needed: Sequence[int] = self.missing_stages()
        if not needed and not self.has_route:
            needed = range(self._context.setup.stages)
        readmitted = {peer for peer in self.excluded if self.stage_of(peer) in needed and peer in self.reports}
        if self.missing_stages():  # contributors would not help
            readmitted = set(founders_among(self._context, readmitted))
        last = self._excluded_last
        step = self._context.step
        stages_of_others = {self.stage_of(peer) for peer in readmitted - {last} if self.reports[peer].commit == step}
        if self._context.view.tolerated and self.stage_of(last) in stages_of_others.intersection(self.missing_stages()):
            # Others can serve its stage, so the last one stays out. It may have accused them, and would do so again.
            readmitted.discard(last)
        if not self.origins():
            readmitted |= {peer for peer in self.excluded if peer in self.reports and self.reports[peer].data_ok}
        self.excluded -= readmitted
        return readmitted

    def generations(self) -> dict[str, int]:
        """Return the generation of each member that reported."""
        return {peer: report.generation for peer, report in self.reports.items()}

    def exclude_unreachable(self) -> set[str]:
        """Exclude workers with broken links so that the others can finish the step. Return the newly excluded ones.

        Computed from the newest reports each time, so workers that are reached again take part again.
        """
        before = self.disconnected
        self.disconnected = set()
        with_corpus = [peer for peer, report in self.reports.items() if report.data_ok]
        strict = self.resets > MAX_RESETS
        workers = self.workers()
        founders = self._context.trust.preferred_workers(workers)
        stages = self.by_stage(workers)
        unreachable = self.reachability.judge(stages, self.unreachable, with_corpus, strict=strict)
        # In an open run, a member whose report of a broken link nobody confirms is left out itself (it *gives way*).
        if self.reachability.giving_way:
            self.disconnected = set(self.reachability.giving_way)
            stages = self.by_stage(self.workers())
        self.disconnected |= disconnected(stages, unreachable, with_corpus, strict=strict, founders=founders)
        # In an open run, a contributor may reach no active worker of a neighbouring stage, only idle founders. It is
        # left out, since as long as it counts as a worker, the founders of its own stage stay idle, too.
        while founders and (stranded := self._most_stranded(founders)):
            self.disconnected |= stranded
        for peer in sorted(self.disconnected):
            self.counted.forget(peer)
        for peer in sorted((before - self.disconnected) & self.reports.keys()):
            self.take(peer, self.reports[peer])
        return self.disconnected - before

    def _most_stranded(self, founders: Collection[str]) -> set[str]:
        stages = self.by_stage(self.active_workers())
        return most_stranded(stages, self.unreachable, founders) if all(stages) else set()

    @property
    def has_route(self) -> bool:
        """Whether activations can pass through all stages."""
        return bool(find_route(self.by_stage(self.active_workers()), self.unreachable))

    @property
    def unreachable(self) -> dict[str, tuple[str, ...]]:
        """Whom each member cannot reach. A faulty or malicious claim not to reach itself is ignored."""
        return {
            peer: tuple(other for other in cut_off if other != peer) if (cut_off := report.unreachable) else ()
            for peer, report in self.reports.items()
        }

    def by_stage(self, workers: Collection[str]) -> list[list[str]]:
        """Return the workers of each stage."""
        stages: list[list[str]] = [[] for _ in range(self._context.setup.stages)]
        for peer in workers:
            stages[self.stage_of(peer) or 0].append(peer)
        return stages

    def reached_by_others(self, stages: Collection[int]) -> list[str]:
        """Return members of these stages that cannot be reached from here, but from another voter."""
        context = self._context
        voter_reports = [report for peer, report in self.reports.items() if not context.view.is_outside_committee(peer)]
        return [
            member.peer_id
            for member in context.view.members
            if member.stage in stages
            and member.peer_id not in context.peers.reachable
            and member.peer_id not in context.peers.gone
            and any(member.peer_id not in report.unreachable for report in voter_reports)
        ]

    def with_other_config(self) -> list[str]:
        """Return members that were started with another run config, as they say."""
        wanted = self._context.setup.config_hash
        return [
            peer for peer, report in self.reports.items() if report.config_hash != wanted and peer not in self.excluded
        ]

    def config_error(self) -> str:
        """Return why these members cannot start the run together; empty if they can, or have started."""
        context = self._context
        if context.step > context.setup.first_commit or context.view.number > 1:
            return ""
        for peer in founders_among(context, self.with_other_config()):
            return (
                f"{context.named(peer)} was started with another run config than {context.me.name}: "
                "use the same config file at every site"
            )
        built = {peer: report for peer, report in self.reports.items() if report.commit >= 0}
        if len(built) < len(context.view.members):
            return ""
        if not any(report.data_ok for report in built.values()):
            return "no participant has the run's corpus and tokenizer, so none can originate microbatches"
        return ""
