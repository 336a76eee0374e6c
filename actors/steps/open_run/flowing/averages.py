"""The leader's view of the averages of a flowing round: whose parts count, who is too late, and what is committed."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import chain

from actors.steps.averaging import allreduce
from actors.steps.averaging.ownership import FEWEST_PARTS, weights_for
from actors.steps.consensus.bitmaps import to_bitmap
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.flow_orders import FlowAverage, StageParts, SumsSource
from actors.steps.consensus.leader_messages import ReadyToCommit, StartAveraging
from actors.steps.consensus.packed_work import PackedWork
from actors.steps.consensus.planned_route import Attempt, PlanNumber
from actors.steps.consensus.round_trace import AveragedChunks
from actors.steps.large_mesh.grid import Grid, flowing_grid_of, grid_weights, seated
from actors.steps.open_run.flowing.codec_sums import (
    boundaries_agree,
    differing_sides,
    hands_on_sums,
    is_plausible,
    sum_spans,
)
from actors.steps.open_run.flowing.events import CodecNotLearned
from actors.steps.open_run.flowing.ledger import trace_of
from actors.steps.open_run.flowing.memory import FlowMemory, RunningAverage
from actors.steps.open_run.flowing.sharing import Sharing, able_to_add, learn_site_rates, sharing_of, sites_in
from actors.steps.open_run.trust.judge import enter_fault, hear, is_confirmed, is_corroborated, is_heard
from actors.steps.open_run.trust.roles import is_holder
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.transfer_messages import StateMismatch
from actors.steps.rounds.averages import MAX_STALLS, RoundAverages, is_too_large
from actors.steps.rounds.signed_averages import SIGNED_TWO, disproved
from actors.steps.shared.arrays import same_squares
from actors.steps.shared.fault_record import REMEMBERED_ROUNDS
from actors.steps.shared.faults import Fault
from actors.steps.shared.founders import founders_among
from actors.steps.shared.step_state import StepContext

MAX_BEHIND = 0.25
"""The share of a stage's parts that may be given up so that its average need not go far back."""
MAX_HANDOVERS = 3
"""After this many tries to make the two sides of all boundaries equal, the codecs learn nothing from the round."""
MAX_NAMED = 8
"""A record names up to this many of the members that stand by, the slowest first."""


def _agree(report: ReadyToCommit, other: ReadyToCommit) -> bool:
    hashes_agree = (report.average_hash, report.parameter_hash) == (other.average_hash, other.parameter_hash)
    return hashes_agree and same_squares(report.sum_of_squares, other.sum_of_squares)


class FlowAverages(RoundAverages):
    """A stage goes on with its attempt through any orders, until it loses a part. It then resumes without that part."""

    def __init__(self, context: StepContext, member_reports: MemberReports, memory: FlowMemory) -> None:
        super().__init__(context, member_reports)
        self._memory = memory
        self._overruled: set[str] = set()
        """Contributors whose work counts, but who report another average than the founders. They fetch that one."""
        self.seeks_proof = context.faults.follows(Fault.OTHER_AVERAGE)
        """Whether a contributor has had another average in the last round, for an unknown cause."""

    @property
    def _signs(self) -> bool:
        """Whether owners sign their sums, which shows who has caused a mismatch of this round or the last."""
        return self._wrong > 0 or self.seeks_proof

    # Orders

    def interrupted(self) -> list[str]:
        """Return the workers of the stages that have begun to average, and need another attempt."""
        reports = self._member_reports
        stages = reports.by_stage(reports.workers())
        broken = [stage for stage in self._memory.led.averages if not self._goes_on(stage, stages[stage])]
        found = (peer for stage in broken for peer in stages[stage] if peer in self._memory.led.averages[stage].counts)
        return [peer for peer in found if is_heard(self._context, peer)]

    def _goes_on(self, stage: int, workers: Sequence[str]) -> bool:
        running = self._memory.led.averages.get(stage)
        if running is None or running.is_broken or (stage, running.attempt.order) in self._memory.led.refused:
            return False
        group = [peer for peer in workers if peer in running.counts]
        if not founders_among(self._context, group) or not running.adding_holders.issubset(group):
            return False
        for first, *others in running.sites:
            if first not in group and any(peer in group and peer not in running.ready_at for peer in others):
                return False
        counts = {peer: count for peer, count in self._counts(group).items() if count}
        return counts == {peer: running.counts[peer] for peer in running.senders}

    def _counts(self, group: Sequence[str]) -> dict[str, int]:
        """Return the microbatches of each replica. If a stage has none, a founder sends its zeros."""
        counts = {peer: len(self._memory.ledger.work_of(peer)) for peer in group}
        if not any(counts.values()):
            counts[founders_among(self._context, group)[0]] = 1
        return counts

    def begin(self, number: int, length: int = 1) -> StartAveraging:
        """Return the order by which each stage begins, goes on or resumes."""
        context = self._context
        reports = self._member_reports
        averages = self._memory.led.averages
        place = (context.paxos.slot, context.paxos.promised, number)
        groups = {}
        for stage, workers in enumerate(reports.by_stage(reports.workers())):
            if not self._goes_on(stage, workers):
                averages[stage] = self._attempt(stage, workers, place, length)
                self._memory.led.founders_ready_at = None
                self._memory.led.first_ready_at.pop(stage, None)
            groups[stage] = tuple(peer for peer in workers if peer in averages[stage].counts)
        self.reports = {}
        self._counted_at = self._memory.led.drained_at or context.now
        return self._order_for(place, groups, length)

    def _attempt(self, stage: int, workers: Sequence[str], place: PlanNumber, length: int) -> RunningAverage:
        context = self._context
        before = self._memory.led.averages.get(stage)
        chunks, group = self._resumption(stage, workers, length)
        for peer in workers:
            if peer not in group and self._memory.ledger.work_of(peer):
                self._memory.leave_out(peer, "it lacks the chunks with which the average resumes", fault=None)
        counts = self._counts(group)
        senders = [peer for peer in group if counts[peer]]
        has_sites = self._counts_links(senders)
        sharing = self._sharing(stage, counts) if has_sites else Sharing({})
        weights = sharing.weights or self._owners(group, senders)
        cut_for = len(group)
        history: list[AveragedChunks] = []
        if chunks and before is not None:
            cut_for = before.cut_for
            history = [earlier for earlier in before.history if earlier.first_chunk < chunks]
        history.append(AveragedChunks(stage, chunks, cut_for, tuple(map(context.name, senders))))
        return RunningAverage(
            Attempt(place, length, chunks),
            counts,
            weights,
            cut_for,
            history,
            checker=self._checker(group, senders),
            sites=sites_in(context, self._memory, counts) if has_sites else (),
            loads=sharing.loads,
            planned_s=sharing.planned_s,
            began_at=context.now,
        )

    def _counts_links(self, senders: Sequence[str]) -> bool:
        """Whether sums enter a site once, and shares follow its link. Signed sums and grids have ways of their own."""
        return not self._signs and not flowing_grid_of(self._context, len(senders))

    def _sharing(self, stage: int, counts: dict[str, int]) -> Sharing:
        context = self._context
        senders = [peer for peer, count in counts.items() if count]
        founders = founders_among(context, senders)
        if len(senders) < FEWEST_PARTS and 0 < len(founders) < len(senders):
            # The first home of a stage sends only its part, and the lab's processors share the sums.
            able = able_to_add(context, self._memory, counts)
            return Sharing(dict.fromkeys(filter(able.__contains__, founders_among(context, counts)), 1))
        reports = self._member_reports
        stages = {other: self._counts(group) for other, group in enumerate(reports.by_stage(reports.workers()))}
        return sharing_of(context, self._memory, stages | {stage: counts}, stage)

    def _checker(self, group: Sequence[str], senders: Sequence[str]) -> str:
        """Return the founder that checks the sums, a holder if possible. A single part has no sums to speak of."""
        context = self._context
        has_sums = len(senders) > 1 and not context.decision.contributors.isdisjoint(senders)
        if not has_sums or flowing_grid_of(context, len(senders)):
            return ""
        stalls = self._memory.led.stalls
        return min(founders_among(context, group), key=lambda peer: (stalls[peer], not is_holder(context, peer)))

    def _weights(self, group: Sequence[str]) -> tuple[int, ...]:
        rates = self._context.speeds.links(group)
        return grid_weights(rates) if flowing_grid_of(self._context, len(group)) else weights_for(rates)

    def _owners(self, group: Sequence[str], senders: Sequence[str]) -> dict[str, int]:
        """Return the weights of the owners, where `_sharing` has none. A newcomer's uplink may be too thin for sums."""
        context = self._context
        weights = dict(zip(senders, self._weights(senders) or [1] * len(senders), strict=True))
        able = {peer: weight for peer, weight in weights.items() if peer not in self._memory.standings.adding_nothing}
        contributors = context.decision.contributors.intersection(senders)
        able = {peer: able[peer] for peer in able if not (peer in contributors and self._memory.led.stalls[peer])}
        spared = {peer for peer in contributors if not context.speeds.has_uplink(peer)}
        if 2 * len(spared) <= len(senders):
            able = {peer: weight for peer, weight in able.items() if peer not in spared}
        if any(able.values()):
            return able
        return {max(founders_among(context, group), key=able.__contains__): 1}

    def _resumption(self, stage: int, workers: Sequence[str], length: int) -> tuple[int, Sequence[str]]:
        """Return the chunks that a stage keeps, and who has them. No stranger makes the others begin again."""
        context = self._context
        reports = self._member_reports.reports
        reached = {peer: attempt for peer in workers if (attempt := reports[peer].averaged) is not None}
        known = [reached[peer] for peer in founders_among(context, reached)]
        best = max(known, key=lambda attempt: (attempt.order, attempt.chunks), default=None)
        if best is None or self._signs or best.length != length or best.order < self._memory.ledger.opening:
            return 0, workers
        if (stage, best.order) in self._memory.led.refused:
            return 0, workers
        chunks = {peer: attempt.chunks for peer, attempt in reached.items() if attempt.order == best.order}
        least = max(1, best.chunks - allreduce.WINDOW * len(workers) // (context.setup.chunk_scale or 1))
        group = [peer for peer in workers if chunks.get(peer, 0) >= least]
        senders = [peer for peer in workers if self._memory.ledger.work_of(peer)]
        behind = [peer for peer in senders if peer not in group]
        if not best.chunks or founders_among(context, behind) or len(behind) > MAX_BEHIND * len(senders):
            return 0, workers
        return min(chunks[peer] for peer in group), group

    def _order_for(self, place: PlanNumber, groups: dict[int, tuple[str, ...]], length: int) -> StartAveraging:
        context = self._context
        memory = self._memory
        size = context.setup.num_microbatches
        self.members = frozenset(peer for group in groups.values() for peer in group)
        work = {peer: memory.ledger.work_of(peer) for peer in self.members}
        needed = memory.standings.needed_uplink
        part_s = context.setup.part_bytes / needed if needed else 0.0
        parts = {}
        weights = {}
        gaps = {}
        for stage, group in groups.items():
            running = memory.led.averages[stage]
            probing = tuple(filter(memory.standings.probes, group))
            if running.codec_sums is not None and running.codec_sums.peer not in self.members:
                running.codec_sums = None
            counts = tuple(running.counts[peer] for peer in group)
            parts[stage] = StageParts(
                counts, running.cut_for, probing, part_s, running.checker, running.codec_sums, running.sites
            )
            weights[stage] = tuple(running.weights.get(peer, 0) for peer in group)
            gaps[stage] = to_bitmap(set(range(length * size)).difference(*(work[peer] for peer in group)))
        secret = hashlib.blake2b(context.proofs.sign_statement("sketch", context.step_id), digest_size=6).digest()
        self._order = StartAveraging(
            *place,
            context.step,
            groups,
            {},
            signed=self._signs,
            length=length,
            weights=weights,
            packed=PackedWork.of(work, list(groups.values()), length, size),
            attempts={stage: memory.led.averages[stage].attempt for stage in groups},
            flow=FlowAverage(parts, gaps, int.from_bytes(secret)),
        )
        return self._order

    def _seated(self, group: Sequence[str], weights: tuple[int, ...]) -> tuple[tuple[str, ...], Grid | None]:
        running = self._memory.led.averages[self._member_reports.stage_of(group[0]) or 0]
        return seated(self._context, group, weights, set(group) - running.senders, flowing_grid_of)

    def give_up(self) -> None:
        """The stages whose replicas disagree average again."""
        assert self._order is not None
        for stage, group in self._order.groups.items():
            found = {(self.reports[peer].average_hash, self.reports[peer].parameter_hash) for peer in group}
            self._memory.led.averages[stage].is_broken |= len(found) > 1

    def overrule(self) -> None:
        """All are ready. Believe the founders where one person contradicts them, so that no average is repeated."""
        order = self._order
        assert order is not None
        self._overruled.clear()
        if self._context.view.tolerated:  # the replicas sign what they report
            return
        proofs = disproved(self._context.proofs, order, self.reports, seated=self._seated) if order.signed else {}
        for stage, group in order.groups.items():
            founders = founders_among(self._context, group)
            right = self.reports[founders[0]]
            odd = [peer for peer in group if not _agree(self.reports[peer], right)]
            if odd and not founders_among(self._context, odd):
                self._overrule(self._memory.led.averages[stage], odd, right, proofs)
        if len(self.reports) < len(self.members):
            self.dismiss_unready()

    def _overrule(self, running: RunningAverage, odd: list[str], right: ReadyToCommit, proofs: dict[str, str]) -> None:
        context = self._context
        has_forger = any(proofs.get(peer, "").startswith(SIGNED_TWO) for peer in running.counts)
        has_other_weights = {peer for peer in odd if self.reports[peer].parameter_hash != right.parameter_hash}
        if has_forger or is_corroborated(context, odd) or not running.senders.isdisjoint(has_other_weights):
            return  # the founders' average may be the wrong one
        for peer in odd:
            report = self.reports[peer]
            if peer in has_other_weights:
                context.send(peer, StateMismatch(context.step, report.parameter_hash))
            enter_fault(context, peer, Fault.WRONG_AVERAGE if peer in proofs else Fault.OTHER_AVERAGE)
            if peer in running.senders:
                self._overruled.add(peer)
                self.reports[peer] = replace(
                    report, average_hash=right.average_hash, sum_of_squares=right.sum_of_squares, sums=right.sums
                )
            else:
                del self.reports[peer]

    # Deadlines

    def sends(self, peer: str) -> bool:
        """Whether an average needs this member's part."""
        return any(running.counts.get(peer) for running in self._memory.led.averages.values())

    @property
    def is_refused(self) -> bool:
        """Whether a founder has refused one of the attempts under way."""
        led = self._memory.led
        return any((stage, running.attempt.order) in led.refused for stage, running in led.averages.items())

    def accuse(self, sender: str, missing: Collection[str]) -> None:
        """Note whose slices a replica has missed for too long. With none, it takes that back."""
        context = self._context
        running = self._memory.led.averages[self._member_reports.stage_of(sender) or 0]
        if sender in context.decision.contributors and sender not in running.senders:
            return  # nobody needs this listener
        if not running.accusations:
            running.accused_at = context.now
        if missing:
            running.accusations[sender] = frozenset((running.senders | running.adding_holders).intersection(missing))
        else:
            running.accusations.pop(sender, None)

    def judge(self) -> list[str]:
        """End the attempts that have missed their deadline, and return who is blamed for that."""
        context = self._context
        found = []
        for stage, running in self._memory.led.averages.items():
            if not running.accusations or (stage, running.attempt.order) in self._memory.led.refused:
                continue
            blamed = self._outvoted(running)
            for peer in blamed:
                # A part may be withheld from one owner, whose sums are late then. Both try again without chunks.
                if withholding := self._lone_accused(running, peer).difference(blamed):
                    self._doubt(running, peer, withholding)
                else:
                    self._memory.suspend(peer, Fault.UPLINK)
            if not blamed and context.now >= running.accused_at + context.setup.min_timeout_s:
                blamed = self._blame_after_timeout(running)
            running.is_broken |= bool(blamed)
            found += blamed
        return found

    def _outvoted(self, running: RunningAverage) -> list[str]:
        """Return the contributors that half of their receivers miss, or that a founder misses alone."""
        context = self._context
        grid = flowing_grid_of(context, len(running.senders))
        owners = grid.sides[0] if grid else sum(map(bool, running.weights.values()))
        votes = Counter(peer for missing in running.accusations.values() for peer in missing)
        enough = min(max(2, owners // 2), len(running.senders) - 1)
        outvoted = (peer for peer, count in votes.items() if count >= enough)
        found = {peer for peer in outvoted if is_confirmed(context, peer, running.accusers_of(peer))}
        for founder in founders_among(context, running.accusations):
            found |= self._lone_accused(running, founder)
        return sorted(found & context.decision.contributors)

    def _lone_accused(self, running: RunningAverage, accuser: str) -> frozenset[str]:
        missing = running.accusations.get(accuser, frozenset())
        return missing & self._context.decision.contributors if len(missing) == 1 else frozenset()

    def _blame_after_timeout(self, running: RunningAverage) -> list[str]:
        """Find who has stalled an attempt if few say so. Without a second witness, that is the accuser."""
        context = self._context
        named = sorted(frozenset().union(*running.accusations.values()))
        accusers = {peer: running.accusers_of(peer) for peer in named}
        # It costs a holder nothing but its chunks.
        blamed = [peer for peer in named if peer in running.adding_holders and is_corroborated(context, accusers[peer])]
        if not blamed:
            confirmed = [peer for peer in named if is_confirmed(context, peer, accusers[peer])]
            votes = {peer: len(accusers[peer]) + len(founders_among(context, accusers[peer])) for peer in confirmed}
            blamed = [peer for peer in confirmed if votes[peer] == max(votes.values())]
        if not blamed:
            for accuser, missing in sorted(running.accusations.items()):
                self._doubt(running, accuser, missing - {accuser})
            return sorted(running.accusations)
        self.count_stall(blamed)
        if len(blamed) == 1:
            enter_fault(context, blamed[0], Fault.STALLS)
        return blamed

    def _doubt(self, running: RunningAverage, accuser: str, named: Collection[str]) -> None:
        """A replica blames others for its delay. If it names a single one, the average does without their link."""
        context = self._context
        self.count_stall([accuser])
        if len(running.accusations) == 1 or len(named) == 1:
            enter_fault(context, accuser, Fault.STALLS)
        if len(named) == 1:
            self.route_around(accuser, *named)

    def route_around(self, accuser: str, accused: str) -> None:
        """Take the chunks from two replicas, of which one misses the other's slices. A founder keeps its later ones."""
        context = self._context
        adding_nothing = self._memory.standings.adding_nothing
        for peer in (accuser, accused):
            rounds = REMEMBERED_ROUNDS if peer in context.decision.contributors else 0
            adding_nothing[peer] = max(adding_nothing.get(peer, 0), rounds)
        if hear(context, accuser, accused, Fault.STALLS, has_cost=False):
            self.count_stall([accused])
            enter_fault(context, accused, Fault.STALLS)

    def count_stall(self, peers: Collection[str]) -> None:
        """Let the stages of these members try again, since a slice may only have been lost; then go on without them."""
        led = self._memory.led
        for peer in sorted(peers):
            running = led.averages[self._member_reports.stage_of(peer) or 0]
            running.is_broken = True
            running.was_held_up_by(peer)
            led.stalls[peer] += 1
            if led.stalls[peer] >= MAX_STALLS and self._memory.ledger.work_of(peer):
                self._memory.suspend(peer, Fault.UPLINK)

    def holders_behind(self, late: Collection[str]) -> list[str]:
        """Return the holders whose sums are the likely reason why most senders of their stage are not ready."""
        stages = self._memory.led.averages.values()
        waiting = (running for running in stages if 2 * len(running.senders.intersection(late)) > len(running.senders))
        return sorted(peer for running in waiting for peer in running.adding_holders)

    def add(self, sender: str, message: ReadyToCommit) -> bool:
        """Add a report; return whether all members are ready."""
        self._learn_uplink(sender, message)
        self.accuse(sender, ())
        led = self._memory.led
        stage = self._member_reports.stage_of(sender) or 0
        led.averages[stage].ready_at.setdefault(sender, self._context.now)
        if sender not in self._context.decision.contributors:
            led.first_ready_at.setdefault(stage, self._context.now)
        return super().add(sender, message)

    def awaits_probe(self, peer: str) -> bool:
        """Whether a listener's report is worth a wait, as it may show that its link has recovered."""
        return self._memory.standings.probes(peer) and not self.is_always_late(peer)

    def is_always_late(self, peer: str) -> bool:
        """Whether a listener would be waited for in every round. Once its downlink recovers, it is in time anyway.

        One that never gets the average in time has no chance to report the rate of that downlink.
        """
        context = self._context
        may_have_recovered = self._memory.standings.probes(peer) and not context.faults.has_strike(peer)
        if not (is_heard(context, peer) or may_have_recovered):
            return True
        if peer not in context.decision.contributors:
            return False
        return peer in self._memory.unready or context.speeds.has_downlink(peer)

    @property
    def founders_are_ready(self) -> bool:
        """Whether a founder has the average of each stage, and has checked its sums."""
        checkers = self.members.intersection(running.checker for running in self._memory.led.averages.values())
        if not checkers <= self.reports.keys():
            return False
        ready = founders_among(self._context, self.reports)
        return len({self._member_reports.stage_of(peer) for peer in ready}) == self._context.setup.stages

    def dismiss_unready(self) -> None:
        """Commit without the listeners that are not ready. They fetch the average afterwards."""
        order = self._order
        assert order is not None
        groups = {stage: tuple(filter(self.reports.__contains__, group)) for stage, group in order.groups.items()}
        self._order_for((order.slot, order.ballot, order.number), groups, order.length)

    # The codecs' sums

    def _witnesses(self) -> list[str]:
        """Return a founder of each stage that has its average."""
        assert self._order is not None
        return [founders_among(self._context, group)[0] for group in self._order.groups.values()]

    def hand_on_sums(self) -> bool:
        """All are ready. Return whether a stage first has to take over the codec's sums, by another order."""
        context = self._context
        led = self._memory.led
        if not hands_on_sums(context) or self._signs or led.handovers >= MAX_HANDOVERS:
            return False
        witnesses = self._witnesses()
        differing = differing_sides([self.reports[peer].sketches for peer in witnesses])
        if not differing or not all(is_plausible(*sides) for sides in differing.values()):
            return False
        seconds = context.setup.min_timeout_s
        for stage in differing:
            source = witnesses[stage - 1]
            running = led.averages[stage]
            running.codec_sums = SumsSource(source, self.reports[source].average_hash)
            span = sum_spans(context.setup.gradient_layouts, stage)[0]
            nbytes = 4 * (span.stop - span.start) * context.setup.values_per_element
            seconds += nbytes * len(running.counts) / context.speeds.uplinks([source])[0]
        led.handovers += 1
        led.handed_at = context.now
        led.handover_due = context.now + seconds
        led.founders_ready_at = None
        return True

    def awaits_handover(self) -> bool:
        """Whether senders still have time to fetch the sums: twice as long as most of them have taken."""
        now = self._context.now
        led = self._memory.led
        fetching = {peer for running in led.averages.values() if running.codec_sums for peer in running.senders}
        homes = fetching & self._context.decision.contributors
        if 2 * len(homes & self.reports.keys()) > len(homes):
            led.handover_due = min(led.handover_due, 2 * now - led.handed_at)
        return now < led.handover_due and not fetching <= self.reports.keys()

    # The commit

    def _enter_faults(self) -> None:
        """Whoever has lost its work, for whatever cause, has cost the run that much. Many at once are an outage."""
        super()._enter_faults()
        context = self._context
        ledger = self._memory.ledger
        if ledger.out.isdisjoint(context.decision.contributors):
            return
        routed = context.decision.contributors.intersection(chain.from_iterable(ledger.routes.values()))
        lost = (routed & ledger.out) - self._memory.led.blameless
        if len(lost) <= max(1, len(routed) // 2):
            for peer in sorted(lost):
                enter_fault(context, peer, Fault.UNFINISHED)

    def _note_pace(self, *, has_sums: bool) -> None:
        """Remember who was not ready, and what the sites' links have done. A codec's sums have unknown bytes."""
        averages = self._memory.led.averages.values()
        self._memory.unready = {peer for running in averages for peer in running.counts if peer not in running.ready_at}
        if not has_sums:
            for stage, running in self._memory.led.averages.items():
                learn_site_rates(self._context, running, self._memory.site_rates.help[stage])

    def _with_standings(self, record: CommitRecord, *, codec_learned: bool) -> CommitRecord:
        """Add what the report and the door need to know."""
        context = self._context
        slowest = sorted((rate, peer) for peer, rate in self._memory.standings.standing_by.items())[:MAX_NAMED]
        standing_by = tuple((context.name(peer), rate) for rate, peer in slowest)
        thin = tuple(context.name(peer) for _, peer in slowest if context.speeds.is_downlink_slower(peer))
        codec_learned = codec_learned and hands_on_sums(context)
        return replace(record, codec_learned=codec_learned, standing_by=standing_by, thin_downlinks=thin)

    def _completed(self, decision: Decision) -> Decision:
        """Add what was dropped, and the trace. Tokens are the mean of what the stages have counted."""
        context = self._context
        setup = context.setup
        order = self._order
        record = decision.record
        assert order is not None and record is not None and record.local_steps is not None
        tokens = sum(map(len, order.work.values())) * setup.tokens_per_microbatch // setup.stages
        local = replace(record.local_steps, flows=True)
        record = replace(record, tokens=tokens, dropped_tokens=record.tokens - tokens, local_steps=local)
        sketches = [self.reports[peer].sketches for peer in self._witnesses()]
        learns = boundaries_agree(sketches)
        if not learns and hands_on_sums(context):
            context.notify(CodecNotLearned(context.step))
        has_sums = any(map(any, sketches))
        self._note_pace(has_sums=has_sums)
        self._memory.standings.note_probes(self.reports)
        record = self._with_standings(record, codec_learned=learns and has_sums)
        holders = tuple(peer for peer in decision.holders if peer not in self._overruled)
        decision = replace(decision, record=record, codec_learns=learns, holders=holders)
        histories = [running.history for running in self._memory.led.averages.values()]
        averages = [chunks for history in histories for chunks in history]
        is_known = all(history[0].first_chunk == 0 for history in histories)
        if not is_known or any(flowing_grid_of(context, len(chunks.names)) for chunks in averages):
            return decision
        trace = trace_of(self._memory.ledger, setup, order.length, order.work, averages)
        traced = replace(decision, record=replace(record, local_steps=replace(local, trace=trace)))
        return decision if is_too_large(traced) else traced
