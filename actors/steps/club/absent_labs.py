"""A run of labs gives up no step that the disk of an absent lab may have, and says whom it waits for."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from itertools import pairwise

from actors.steps.consensus.decision import Decision, MemberReport
from actors.steps.consensus.leader_messages import LabsAwaited
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.admission_queue import AdmissionQueue
from actors.steps.recovery.returning_stages import ReturningStages, all_reports
from actors.steps.recovery.rollback import NoRollback, lost_stages, snapshot_rollback
from actors.steps.shared.held_layers import group_of
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_message
from actors.steps.shared.step_state import StepContext
from sharding.train_config import LostStagePolicy


class ReturningLabs(ReturningStages):
    """Waits like `ReturningStages`, and also for each absent lab whose disk may save steps; see `awaited_disks`."""

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._disks: dict[int, tuple[str, ...]] | None = None
        """Whom the last look at the lost stages has awaited. Empty if nobody can help; None if nothing is awaited."""

    def apply_policy(
        self, missing: Sequence[int], member_reports: MemberReports, admission_queue: AdmissionQueue
    ) -> Decision | NoRollback:
        """Return the rollback to propose, or why there is none. See `LostStageWatch`."""
        context = self._context
        self._disks = None
        result = super().apply_policy(missing, member_reports, admission_queue)
        if isinstance(result, Decision) or self._disks is not None:
            return result
        reports = all_reports(member_reports, admission_queue)
        # The rollback is not due yet, or not possible. The jobs are told at once whom it will wait for.
        by_snapshots = snapshot_rollback(context, member_reports, admission_queue, missing)
        target = by_snapshots.step if isinstance(by_snapshots, Decision) else -1
        if context.setup.train.on_stage_lost is LostStagePolicy.ROLLBACK:
            target = max(target, context.saved.newest_checkpoint[1])
        if disks := awaited_disks(context, reports, admission_queue, target):
            return self._waits(disks)
        joiners = [join for join in admission_queue.joiners.values() if join.stage in missing]
        is_back = any(context.step in (join.report.commit, *join.report.snapshots) for join in joiners)
        is_gone = target < 0 and not is_back and lost_stages(context, member_reports, missing)
        if is_gone and context.setup.train.on_stage_lost in (LostStagePolicy.WAIT, LostStagePolicy.SPARE):
            self._disks = {}
        return result

    def _propose(
        self, rollback: Decision, lost: Sequence[int], member_reports: MemberReports, admission_queue: AdmissionQueue
    ) -> Decision | NoRollback:
        reports = all_reports(member_reports, admission_queue)
        if disks := awaited_disks(self._context, reports, admission_queue, rollback.step):
            return self._waits(disks)
        return super()._propose(rollback, lost, member_reports, admission_queue)

    def _waits(self, disks: dict[int, tuple[str, ...]]) -> NoRollback:
        context = self._context
        self._disks = disks
        if not context.timeouts.is_running(("lost",)):  # the trustees may remove one of them
            context.timeouts.after(context.now, ("lost",), context.setup.min_timeout_s, "")
        waits = (f"stage {stage} waits for {' or '.join(lab_names(context, peers))}" for stage, peers in disks.items())
        return NoRollback("; ".join(waits))

    def tell_awaited(self, member_reports: MemberReports, admission_queue: AdmissionQueue) -> None:
        """Name the absent labs."""
        context = self._context
        if not member_reports.missing_stages():
            return
        here = context.peers.reachable
        disks = {stage: peers for stage, peers in (self._disks or {}).items() if here.isdisjoint(peers)}
        for_checkpoint = _awaited_for_checkpoint(context, all_reports(member_reports, admission_queue), admission_queue)
        if disks or for_checkpoint or self._disks == {}:
            for peer in sorted(here):
                context.send(peer, LabsAwaited(disks, for_checkpoint))


# The labs for which a run waits before it gives up steps. Pure functions.
#
# A lab that is away sits in a queue, and comes back with its disk. So there is no deadline: the wait ends when that lab
# is back, when the trustees remove it, or when they order the run back to a checkpoint.


Reports = Mapping[str, MemberReport]
"""What members and joiners have reported, by peer id."""


def awaited_disks(
    context: StepContext, reports: Reports, queue: AdmissionQueue, target: int
) -> dict[int, tuple[str, ...]]:
    """Return stage -> the peers whose disks may let the run continue from a later commit than `target`.

    A commit is of use only if every stage may have it. The result is for the newest such commit, and is empty if
    those who are here have that.

    Args:
        context: shared state.
        reports: of those who are here.
        queue: knows what peers have reported before they went, and whom the club has removed.
        target: the commit to which the run could return now; -1 for none.
    """
    stages = range(context.setup.stages)
    present: dict[int, set[int]] = {stage: set() for stage in stages}
    unheard: dict[int, dict[str, int]] = {stage: {} for stage in stages}
    for peer, stage in _seats(context, queue).items():
        report = reports.get(peer) if peer in context.peers.reachable else None
        if report is None or report.restoring or report.timeline != context.timeline:
            unheard[stage][peer] = max(_newest_possible(context, peer), queue.reported_commits.get(peer, -1))
        else:
            present[stage].update(report.snapshots, {report.commit} & {context.step})
    # The first commit after the target stands for all that only absent labs have.
    candidates = {context.step, target + 1}.union(*present.values())
    for commit in sorted((commit for commit in candidates if target < commit <= context.step), reverse=True):
        needed = {
            stage: tuple(sorted(peer for peer, newest in unheard[stage].items() if newest >= commit))
            for stage in stages
            if commit not in present[stage]
        }
        if all(needed.values()):
            return needed
    return {}


def _awaited_for_checkpoint(context: StepContext, reports: Reports, queue: AdmissionQueue) -> tuple[str, ...]:
    """Return the absent peers, if the run is at a checkpoint whose keys or files those who are here do not have."""
    source = context.decision.resumed_from
    if context.step == context.setup.first_commit and context.setup.resumed_timeline >= 0:
        source = (context.setup.resumed_timeline, context.step)
    if source is None or source[1] != context.step:
        return ()
    seats = _seats(context, queue).keys()
    here = seats & context.peers.reachable
    trustees_here = {group_of(context.decision, peer) for peer in here}
    rules = context.setup.checkpoint
    lacks_keys = rules.is_sealed and len(trustees_here) < rules.trustees_needed
    lacks_files = any(f"{source[0]}/{source[1]}" in report.unusable_checkpoints for report in reports.values())
    return tuple(sorted(seats - here)) if lacks_keys or lacks_files else ()


def lab_names(context: StepContext, peers: Collection[str]) -> tuple[str, ...]:
    """Return the sorted names of peers. After a restart, only earlier views have those of the absent ones."""
    decisions = (*(change.decision for change in context.proofs.view_changes), context.decision)
    names = context.peers.names | {member.peer_id: member.name for one in decisions for member in one.members}
    return tuple(sorted(names.get(peer) or group_of(context.decision, peer).removeprefix("site-") for peer in peers))


def _seats(context: StepContext, queue: AdmissionQueue) -> dict[str, int]:
    """Return the stage of each peer that may still serve it."""
    decision = context.decision
    return {
        peer: stages[-1]
        for peer, stages in decision.assignments.items()
        if context.setup.admits(peer, stages[-1]) and not decision.is_barred(peer) and peer not in queue.expelled
    }


def _newest_possible(context: StepContext, peer: str) -> int:
    """Return the newest commit that a peer can have. Decisions show that, so it outlasts a restart of all."""
    decision = context.decision
    has_last_commit = peer in decision.holders or not decision.holders  # a rollback names none
    removed_at = context.step
    for before, after in pairwise(change.decision for change in context.proofs.view_changes):
        member = after.view.member(peer)
        if member == before.view.member(peer):
            continue
        removed_at = after.step if member is None else context.step
        has_last_commit |= member is not None and after.step == context.step
    return min(removed_at, context.step if has_last_commit else context.step - 1)


# Whom the leader of a club of labs waits for. Every job has to know that, to give its nodes back in time.


VALID_HEARTBEATS = 3
"""The leader repeats its message with each heartbeat, so it counts for this many."""


class AwaitedLabs(Part):
    """Keeps the leader's newest word, for the status. Nothing in the protocol depends on it."""

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._message: LabsAwaited | None = None
        self._heard_at = -math.inf

    @property
    def newest(self) -> LabsAwaited | None:
        """The leader's word while it holds."""
        context = self._context
        is_recent = context.now < self._heard_at + VALID_HEARTBEATS * context.setup.heartbeat_s
        return self._message if is_recent else None

    @on_message(LabsAwaited)
    def awaited(self, peer: str, message: LabsAwaited) -> None:
        """The run is paused."""
        self._message = message
        self._heard_at = self._context.now

    def decided(self, change: DecisionChange) -> None:
        """A commit or a rollback ends the wait."""
        if change.next_step or change.rolled_back:
            self._message = None
