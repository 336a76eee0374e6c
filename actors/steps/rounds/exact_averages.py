"""The leader's bookkeeping of the averages of an *exact* round, in which every microbatch must be counted.

`begin` builds the order: which replicas of each stage average, and what each must have counted. The other methods
decide whom to blame when an average stalls. In a large mesh, an interrupted average is resumed with the chunks that are
already finished; each try at it is an `Attempt`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import replace

from actors.steps.consensus.bitmaps import to_bitmap
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.leader_messages import AveragingStalled, StartAveraging
from actors.steps.consensus.packed_work import PackedWork
from actors.steps.consensus.planned_route import Attempt
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.rounds.averages import MAX_STALLS, RoundAverages
from actors.steps.shared.step_state import StepContext


class AveragingRounds(RoundAverages):
    """A member that stalls the average gets a second try, and is then excluded from the step."""

    def __init__(self, context: StepContext, member_reports: MemberReports) -> None:
        super().__init__(context, member_reports)
        self._stuck: Counter[str] = Counter()
        """Member -> how often it has stalled averaging in this slot."""
        self._accused: dict[str, set[str]] = {}
        """Member -> those whose parts it has reported missing in this slot."""

    def begin(self, number: int, length: int = 1) -> StartAveraging:
        """Begin to average what `length` steps have done; returns the order for the members."""
        context = self._context
        member_reports = self._member_reports
        workers = member_reports.workers()
        groups = {stage: tuple(group) for stage, group in enumerate(member_reports.by_stage(workers))}
        member_reports.counted.workers = frozenset(workers)
        counted = {peer: tuple(sorted(member_reports.counted.counted.get(peer, {}))) for peer in workers}
        paxos = context.paxos
        place = (paxos.slot, paxos.promised, number)
        attempts = None
        # In a large mesh with local steps, each stage goes on with its attempt, or resumes it. In any other run, and
        # after reports that did not match, all stages begin with the first chunk.
        if context.outlasts_losses and not self._wrong:
            chosen = member_reports.attempts.choose(
                list(groups.values()),
                counted,
                Attempt(place, length, 0),
                weigh=self._weights,
            )
            groups = {stage: choice.group for stage, choice in chosen.items()}
            weights = {stage: choice.weights for stage, choice in chosen.items()}
            attempts = {stage: choice.attempt for stage, choice in chosen.items()}
        else:
            member_reports.attempts.give_up(place)
            weights = {stage: self._weights(group) for stage, group in groups.items()}
        self.members = frozenset(peer for group in groups.values() for peer in group)
        counted = {peer: indices for peer, indices in counted.items() if peer in self.members}
        self.reports = {}
        self._counted_at = context.now
        self._advancing = set()
        # After a mismatch (`_wrong`), the average is *signed*: each sum has a signature, which shows who is wrong.
        self._order = StartAveraging(*place, context.step, groups, counted, self._wrong > 0, attempts=attempts)
        if unequal := {stage: stage_weights for stage, stage_weights in weights.items() if stage_weights}:
            self._order = replace(self._order, weights=unequal)
        # A single step lists its microbatches. A round of local steps uses bitmaps, and a long one `PackedWork`.
        size = context.setup.num_microbatches
        if context.packs_work(len(workers) * (length * size // 8 + 1)):
            packed = PackedWork.of(counted, list(groups.values()), length, size)
            self._order = replace(self._order, counted={}, length=length, packed=packed)
        elif context.is_local(context.step):
            bitmaps = {peer: to_bitmap(indices) for peer, indices in counted.items()}
            self._order = replace(self._order, counted={}, length=length, bitmaps=bitmaps)
        return self._order

    def give_up(self) -> None:
        """Let the next round begin with the first chunks, as the averages of this one are wrong."""
        if (order := self._order) is not None:
            self._member_reports.attempts.give_up((order.slot, order.ballot, order.number), are_wrong=self.can_resume)

    def stalled(self, sender: str, message: AveragingStalled, late: Collection[str] = ()) -> str:
        """Handle a report that parts are missing; returns the member that has stalled too often, or an empty string.

        `late`: members that have held up microbatches. If only the sender has, its own downlink is the likely cause.
        That does not count if voters may lie: lateness is what others say about a member.
        """
        self._member_reports.attempts.stalled(sender, message.final)
        stage_of = self._member_reports.stage_of
        members = self.members
        missing = {peer for peer in message.missing if peer in members and stage_of(peer) == stage_of(sender)}
        accused = self._accused.setdefault(sender, set())
        accused.update(missing)
        # A liar could otherwise have all other replicas of its stage left out, one after the other.
        doubted = 0 < self._context.view.tolerated <= len(accused & self._member_reports.excluded)
        only_late = sender in late and missing.isdisjoint(late) and not self._context.view.tolerated
        own_fault = doubted or not missing or only_late
        blamed = [sender] if own_fault else sorted(missing)  # a set's order differs between processes
        self._stuck.update(blamed)
        worst = max(blamed, key=lambda peer: self._stuck[peer])
        return worst if self.stalls_too_often(worst) else ""

    def not_ready(self) -> list[str]:
        """Return the members that are not ready after a timeout, and count that as a stall of each."""
        groups = self._order.groups.values() if self._order is not None else ()
        late = [peer for group in groups for peer in group if peer not in self.reports]
        self._stuck.update(late)
        for peer in late:
            self._member_reports.attempts.stalled(peer)
        return late

    def stalls_too_often(self, peer: str) -> bool:
        """Whether a member has stalled averaging too often."""
        return self._stuck[peer] >= MAX_STALLS

    def _completed(self, decision: Decision) -> Decision:
        """Keep the codecs from learning if resumed attempts have mixed the sums, which must match across a boundary."""
        is_mixed = self.can_resume and self._member_reports.attempts.is_mixed
        return replace(decision, codec_learns=False) if is_mixed else decision
