"""What the leader of a slot knows about its members: their reports, and what each has counted.

The leader plans a step from the `MemberReport` of each member. A member has *counted* a microbatch if that gradient is
in its sum. A *worker* is a reachable member that holds the step's parameters and is not excluded. In an open run,
*founders* are the trusted members, and *contributors* the others. `MemberReports` says who can work,
`CountedMicrobatches` which microbatches are missing or counted twice, and `StageAttempts` how far each average has got.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, replace

from actors.steps.consensus.committed_view import Route
from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.planned_route import Attempt, PlanNumber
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
        """Begin without reports, right after a commit: its holders have the parameters, and have counted nothing."""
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
            # For earlier microbatches, prefer the loss that is already known here.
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
        if self.reachability.giving_way:
            self.disconnected = set(self.reachability.giving_way)
            stages = self.by_stage(self.workers())
        self.disconnected |= disconnected(stages, unreachable, with_corpus, strict=strict, founders=founders)
        # A contributor that reaches only idle holders would keep those of its own stage idle, too.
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


# Which participant has counted which microbatches in a step, as far as the leader knows. Reports override it.


class CountedMicrobatches:
    """Microbatches that each participant has counted.

    Args:
        stages: number of stages.
        stage_of: peer id -> stage; None if it is not a member.
    """

    def __init__(self, stages: int, stage_of: Callable[[str], int | None]) -> None:
        self._stages = stages
        self._stage_of = stage_of
        self.workers: frozenset[str] = frozenset()
        """The workers of the step. Only what these have counted can be averaged."""
        self.counted: dict[str, dict[int, float]] = {}
        """Peer -> microbatch -> loss."""
        self.interrupted: set[str] = set()
        """Participants that have lost work since the last plan, also what they had begun."""
        self.ever_counted: set[int] = set()
        """Microbatches that any participant has counted in this step. If one is missing, its gradient was lost."""
        self.formerly: dict[str, set[int]] = {}
        """Peer -> microbatches that it had counted before it was cut off or reported otherwise."""
        self.removals = 0
        """How often counted microbatches were removed."""
        self._counters: dict[int, dict[str, int]] = {}
        """Microbatch -> members that have counted it -> their stage."""
        self._doubles: set[int] = set()
        """Microbatches that two replicas of a stage may have counted."""

    def report(self, peer: str, counted: Mapping[int, float]) -> None:
        """Replace what is known of a participant by its report."""
        known = self.counted.get(peer, {}).keys()
        if lost := known - counted.keys():
            self._remove(peer, lost)
        for index in counted.keys() - known:
            self._add(peer, index)
        self.counted[peer] = dict(counted)
        self.ever_counted.update(counted)

    def completed(self, index: int, loss: float, route: Iterable[str]) -> None:
        """An origin reports that a microbatch was completed by the participants of a route."""
        self.ever_counted.add(index)
        for peer in route:
            if index not in (counted := self.counted.setdefault(peer, {})):
                counted[index] = loss
                self._add(peer, index)

    def forget(self, peer: str) -> None:
        """Remove what a participant has counted."""
        self._remove(peer, self.counted.pop(peer, {}).keys())

    def _add(self, peer: str, index: int) -> None:
        if (stage := self._stage_of(peer)) is not None:
            counters = self._counters.setdefault(index, {})
            if stage in counters.values():
                self._doubles.add(index)
            counters[peer] = stage

    def _remove(self, peer: str, indices: Set[int]) -> None:
        self.removals += 1
        self.interrupted.add(peer)
        self.formerly.setdefault(peer, set()).update(indices)
        for index in indices:
            self._counters.get(index, {}).pop(peer, None)

    def _stages_of(self, index: int) -> list[int]:
        """Return the stage of each worker that has counted a microbatch."""
        return [stage for peer, stage in self._counters.get(index, {}).items() if peer in self.workers]

    def holders(self, index: int) -> Route:
        """Return who has counted a microbatch, one worker for each stage; empty strings where none has."""
        route = [""] * self._stages
        for peer, stage in sorted(self._counters.get(index, {}).items(), reverse=True):
            if peer in self.workers:
                route[stage] = peer
        return tuple(route)

    def missing(self, indices: Iterable[int]) -> list[int]:
        """Return microbatches that at least one stage has not counted."""
        return [index for index in indices if len(set(self._stages_of(index))) < self._stages]

    def is_doubled(self, index: int) -> bool:
        """Whether two workers of a stage have counted a microbatch."""
        return index in self._doubles and len(stages := self._stages_of(index)) > len(set(stages))

    def to_reset(self, lateness: Callable[[str], int] = lambda peer: 0) -> set[str]:
        """Return workers that must discard what they counted, as another replica has counted some of it, too.

        Of two replicas, that is the one that was late more often, and else the one with fewer microbatches. Routes
        avoid a late one: if it kept its gradients, the other one would count them again, without end.
        """
        peers = {peer for index in self._doubles if self.is_doubled(index) for peer in self._counters[index]}
        chosen: set[str] = set()
        taken: dict[int | None, set[int]] = {}
        for peer in sorted(peers & self.workers, key=lambda peer: (lateness(peer), -len(self.counted[peer]), peer)):
            in_stage = taken.setdefault(self._stage_of(peer), set())
            if in_stage.isdisjoint(self.counted[peer]):
                in_stage.update(self.counted[peer])
            else:
                chosen.add(peer)
        return chosen

    def loss(self, index: int) -> float:
        """Return the loss of a counted microbatch."""
        return self.counted[min(self.workers.intersection(self._counters[index]))][index]


# The leader's view of averages that outlast its orders: which stage goes on, and where another one resumes.
#
# A large average takes longer than the time between two losses, so it must not begin anew at each. A stage that has
# lost nobody goes on while the lost member's microbatches are repeated. That member's stage keeps the first chunks that
# all its other replicas have, and averages the rest. Each chunk then has each microbatch once: the kept ones from the
# lost member, the others from those who have repeated it.


Work = Mapping[str, tuple[int, ...]]


@dataclass(frozen=True)
class StageAverage:
    """What a stage is told to average."""

    attempt: Attempt
    group: tuple[str, ...]
    weights: tuple[int, ...]
    work: Work
    """The microbatches of those who have any."""


class StageAttempts:
    """How far each stage has got with its average in one round.

    An *attempt* is the averaging that one order of the leader has started. It proceeds chunk by chunk. Members' reports
    are enough to resume it, so a new leader can, too.

    Args:
        is_believed: returns whether a member is believed about which attempt is the newest.
    """

    def __init__(self, is_believed: Callable[[str], bool] = lambda peer: True) -> None:
        self._is_believed = is_believed
        self._reached: dict[str, Attempt] = {}
        """Member -> how far it has got at least."""
        self._running: dict[int, StageAverage] = {}
        """Stage -> what it averages undisturbed, or has averaged."""
        self._void: PlanNumber = (0, 0, 0)
        """The number of the last order that was given up. Attempts of this order and earlier ones are ignored."""
        self.are_wrong = False
        """Whether members have to be told to drop their chunks. A later leader would otherwise resume with them."""
        self.is_mixed = False
        """Whether the averages may have different passes of a microbatch."""

    def heard(self, peer: str, attempt: Attempt | None) -> None:
        """Record a member's progress, unless the report is outdated: it may have left before the last order arrived."""
        known = self._reached.get(peer)
        if attempt is not None and attempt.order > self._void and (known is None or attempt.order >= known.order):
            self._reached[peer] = attempt

    def stalled(self, peer: str, final: int | None = None) -> None:
        """Mark a member's stage for another attempt. `final`: the chunks that this member can resume with, if known."""
        self._running = {stage: average for stage, average in self._running.items() if peer not in average.group}
        if final is not None and (known := self._reached.get(peer)) is not None:
            self._reached[peer] = Attempt(known.order, known.length, final)

    def forget(self, peer: str) -> None:
        """Forget the progress of a member that is lost or has lost its work, and mark its stage for another attempt."""
        self.stalled(peer)
        self._reached.pop(peer, None)

    def give_up(self, order: PlanNumber, *, are_wrong: bool = False) -> None:
        """Keep nothing of the averages up to this order."""
        self.are_wrong = are_wrong
        self._reached.clear()
        self._running.clear()
        self._void = order

    def taking_part(self, workers: Sequence[str]) -> list[str]:
        """Return the workers of a stage that are in its newest attempt; none unless a founder is among them."""
        orders = {peer: self._reached[peer].order for peer in workers if peer in self._reached}
        newest = max((order for peer, order in orders.items() if self._is_believed(peer)), default=None)
        return [peer for peer, order in orders.items() if order == newest]

    def choose(
        self,
        stages: Sequence[Sequence[str]],
        counted: Work,
        fresh: Attempt,
        *,
        weigh: Callable[[Sequence[str]], tuple[int, ...]],
    ) -> dict[int, StageAverage]:
        """Return what each stage averages by the next order.

        A worker that has come after the first chunks and has counted nothing is left out. It fetches the average later.

        Args:
            stages: the workers of each.
            counted: the microbatches of each worker.
            fresh: an attempt that this order begins with the first chunk.
            weigh: returns the weights of a group.
        """
        self.are_wrong = False
        for stage, workers in enumerate(stages):
            work = {peer: counted[peer] for peer in workers if counted[peer]}
            before = self._running.get(stage)
            is_same = before is not None and (before.attempt.length, before.work) == (fresh.length, work)
            if before is not None and is_same and set(workers).issuperset(before.group):
                continue  # the stage has lost nobody and has the same work, so its average goes on
            group = self.taking_part(workers)
            reached = [self._reached[peer] for peer in group]
            # Resume only if all who have gradients were in the last attempt, and that had the same length.
            resumes = work.keys() <= set(group) and {progress.length for progress in reached} == {fresh.length}
            kept_chunks = max(0, min(progress.chunks for progress in reached)) if resumes else 0
            attempt = Attempt(fresh.order, fresh.length, kept_chunks)
            members = tuple(group if attempt.chunks else workers)
            self._running[stage] = StageAverage(attempt, members, weigh(members), work)
            self._reached |= dict.fromkeys(members, attempt)
        attempts = {average.attempt for average in self._running.values()}
        self.is_mixed = len(attempts) > 1 or any(running.chunks for running in attempts)
        return dict(sorted(self._running.items()))
