"""Stages that no reachable member serves: wait for members that may still hold them, then apply the run's policy."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from actors.run_events.planning import RollbackProposed
from actors.steps.consensus.decision import NO_CHECKPOINT, Decision, MemberReport
from actors.steps.consensus.leader_messages import LabsAwaited
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.admission_queue import AdmissionQueue
from actors.steps.recovery.rebalance import patience_s
from actors.steps.recovery.rollback import NoRollback, checkpoint_rollback, lost_stages, snapshot_rollback
from actors.steps.shared.checkpoint_rules import others_have_store
from actors.steps.shared.effects import ListCheckpoints
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_message
from actors.steps.shared.stage_assignment import group_of
from actors.steps.shared.step_state import StepContext
from sharding.train_config import LostStagePolicy


@dataclass(frozen=True)
class StartFailure:
    """Why a run cannot begin with its checkpoint."""

    reason: str
    damaged_checkpoint: tuple[int, int] | None
    """Timeline and commit; None if the store failed, so that the checkpoint may be whole."""


def leaves_rollback_to_others(context: StepContext) -> bool:
    """Whether this leader cannot list the checkpoints to which the run may return, and another member can."""
    return context.setup.on_stage_lost is LostStagePolicy.ROLLBACK and others_have_store(context)


class LostStageWatch:
    """Applies `train.on_stage_lost` for the leader of one slot."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._since = math.inf
        """When the first stage was found lost."""

    def apply_policy(
        self, missing: Sequence[int], member_reports: MemberReports, admission_queue: AdmissionQueue
    ) -> Decision | NoRollback:
        """Return the rollback to propose, or why there is none. Fails the run if the policy says so.

        Args:
            missing: stages that no reachable member serves.
            member_reports: what members hold.
            admission_queue: what joiners hold.
        """
        context = self._context
        setup = self._context.setup
        who = context.trust.custodian
        why = f"no reachable {who} holds commit {context.step} of stage {', '.join(map(str, missing))}"
        context.trust.stages_missing(missing)
        lost = lost_stages(context, member_reports, missing) if context.step > setup.first_commit else []
        if not lost:
            self._since = math.inf
            return NoRollback(why)
        if leaves_rollback_to_others(context):
            return NoRollback(f"{why}, and a leader with a checkpoint store has to choose the checkpoint")
        if self._since == math.inf:
            self._since = context.now
            if setup.on_stage_lost is LostStagePolicy.ROLLBACK:
                context.out.append(ListCheckpoints())  # the members that knew of the newest one may be lost
        due_at = max(map(self._awaited_until, lost))
        listed_by = self._since + min(setup.heartbeat_s, setup.min_timeout_s)
        left = max(due_at, listed_by) - context.now
        if left > 0:
            context.timeouts.after(context.now, ("lost",), left, "")
            return NoRollback(why)
        if setup.on_stage_lost is LostStagePolicy.STOP:
            stages = ", ".join(map(str, lost))
            context.fail(f"all replicas of stage {stages} are lost, and train.on_stage_lost=stop ends the run")
            return NoRollback(why)
        if setup.on_stage_lost is LostStagePolicy.ROLLBACK:
            listed = context.saved.listed_at >= self._since
            result = checkpoint_rollback(context, member_reports, admission_queue, lost, listed=listed)
            if setup.layout.has_holders and isinstance(result, Decision):
                # Founders that went off while they wrote their snapshots still have those of the round before.
                by_snapshots = snapshot_rollback(context, member_reports, admission_queue, lost)
                if isinstance(by_snapshots, Decision) and by_snapshots.step > result.step:
                    result = by_snapshots
            if isinstance(result, NoRollback) and listed and not self._has_had_checkpoint():
                # Members that restart load their snapshots, so none of them would ever offer commit 0.
                by_snapshots = snapshot_rollback(context, member_reports, admission_queue, lost)
                result = by_snapshots if isinstance(by_snapshots, Decision) else result
        else:
            result = snapshot_rollback(context, member_reports, admission_queue, lost)
        if isinstance(result, Decision):
            return self._propose(result, lost, member_reports, admission_queue)
        if setup.on_stage_lost is LostStagePolicy.ROLLBACK and not context.timeouts.is_running(("lost",)):
            context.timeouts.after(context.now, ("lost",), setup.min_timeout_s, "")
            context.out.append(ListCheckpoints())
        return NoRollback(f"{why}, and {result.reason}")

    def _propose(
        self, rollback: Decision, lost: Sequence[int], member_reports: MemberReports, admission_queue: AdmissionQueue
    ) -> Decision | NoRollback:
        """Return the best rollback that is possible now, unless the run waits for a better one."""
        self._context.notify(RollbackProposed(self._context.step, rollback.step, tuple(lost)))
        return rollback

    def tell_awaited(self, member_reports: MemberReports, admission_queue: AdmissionQueue) -> None:
        """Tell the others for whom a paused run waits, if they cannot see that themselves."""

    def _awaited_until(self, stage: int) -> float:
        """Return when the wait for a lost stage ends. A later loss of another stage does not make it begin again."""
        context = self._context
        lost_at = min(self._since, context.times.stage_lost_at.get(stage, math.inf))
        return lost_at + (patience_s(context, stage) if context.setup.layout.has_holders else self._patience_s())

    def _has_had_checkpoint(self) -> bool:
        saved = self._context.saved
        is_resumed = self._context.setup.resumed_timeline >= 0
        return is_resumed or bool(saved.listed_checkpoints) or saved.newest_checkpoint != NO_CHECKPOINT

    def _patience_s(self) -> float:
        """Return how long to wait for a member that may still hold a lost stage."""
        return self._context.setup.min_timeout_s

    def unusable_checkpoint(self, missing: Sequence[int], member_reports: MemberReports) -> StartFailure | None:
        """Return why the run cannot begin with its checkpoint, None as long as a replica of each stage may use it."""
        context = self._context
        begins = context.step == context.setup.first_commit and context.setup.resumed_timeline >= 0
        place = f"{context.setup.resumed_timeline}/{context.setup.first_commit}"
        for stage in missing if begins else ():
            reports = [member_reports.reports.get(member.peer_id) for member in context.view.replicas(stage)]
            unusable = [report.unusable_checkpoints.get(place) for report in reports if report is not None]
            if len(unusable) == len(reports) and unusable and all(unusable) and (first := unusable[0]) is not None:
                if context.decision.rollbacks and not all(one and one.damaged for one in unusable):
                    continue  # the run has read this store before, so it waits until the store is back
                reason = f"no replica of stage {stage} can use the checkpoint of commit {context.step}: {first.reason}"
                damaged = (context.setup.resumed_timeline, context.step) if first.damaged else None
                return StartFailure(reason, damaged)
        return None


# The policy for lost stages in a club or among invited sites, where a missing stage is usually only switched off.


class ReturningStages(LostStageWatch):
    """Waits until each stage has a machine that knows what is on its disk, and then gives up the fewest steps."""

    def apply_policy(
        self, missing: Sequence[int], member_reports: MemberReports, admission_queue: AdmissionQueue
    ) -> Decision | NoRollback:
        """Return the rollback to propose, or why there is none. See `LostStageWatch`."""
        context = self._context
        assigned = self._context.decision.assignments
        if context.setup.on_stage_lost is LostStagePolicy.STOP:
            return super().apply_policy(missing, member_reports, admission_queue)
        reports = _all_reports(member_reports, admission_queue)
        here = {peer: assigned[peer][-1] for peer in context.peers.reachable if peer in assigned}
        if empty := sorted(set(missing) - set(here.values())):
            return NoRollback("; ".join(map(self._awaited, empty)))
        starting = [peer for peer in here if peer in reports and reports[peer].restoring]
        if starting:
            return NoRollback(f"{context.names(sorted(starting))} must first load a stage")
        lost = lost_stages(context, member_reports, missing)
        if awaited := sorted(set(missing) - set(lost)):
            return NoRollback("; ".join(map(self._awaited, awaited)))
        if any(
            here.get(peer) in lost and context.step in (one.commit, *one.snapshots) for peer, one in reports.items()
        ):
            return NoRollback("a member that is back must first be admitted")
        by_snapshots = snapshot_rollback(context, member_reports, admission_queue, lost)
        if isinstance(by_snapshots, Decision) and self._is_best(by_snapshots, member_reports, admission_queue, lost):
            return self._propose(by_snapshots, lost, member_reports, admission_queue)
        return super().apply_policy(missing, member_reports, admission_queue)

    def _patience_s(self) -> float:
        context = self._context
        are_back = all(peer in context.peers.reachable for peer in context.decision.assignments)
        return 0.0 if are_back else super()._patience_s()

    def _is_best(self, rollback: Decision, reports: MemberReports, queue: AdmissionQueue, lost: Sequence[int]) -> bool:
        """Whether no checkpoint is later than these snapshots."""
        context = self._context
        if context.setup.on_stage_lost is not LostStagePolicy.ROLLBACK:
            return True
        if (source := context.decision.resumed_from) is not None and source[1] == context.step:
            failures = (one.unusable_checkpoints.get(f"{source[0]}/{source[1]}") for one in reports.reports.values())
            if not any(one and one.damaged for one in failures):  # members keep trying a store that fails
                return False
            if context.setup.checkpoint.keepers and context.saved.listed_at < self._since:
                return False  # only a new listing shows which older checkpoint is whole
        other = checkpoint_rollback(context, reports, queue, lost)
        return isinstance(other, NoRollback) or other.step <= rollback.step

    def _awaited(self, stage: int) -> str:
        context = self._context
        holders = [peer for peer, stages in context.decision.assignments.items() if stages[-1] == stage]
        known = [peer for peer in holders if peer in context.peers.names or context.view.member(peer) is not None]
        return f"stage {stage} waits for {' or '.join(sorted(map(context.name, known))) or 'a machine'}"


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
        reports = _all_reports(member_reports, admission_queue)
        # The rollback is not due yet, or not possible. The jobs are told at once whom it will wait for.
        by_snapshots = snapshot_rollback(context, member_reports, admission_queue, missing)
        target = by_snapshots.step if isinstance(by_snapshots, Decision) else -1
        if context.setup.on_stage_lost is LostStagePolicy.ROLLBACK:
            target = max(target, context.saved.newest_checkpoint[1])
        if disks := awaited_disks(context, reports, admission_queue, target):
            return self._waits(disks)
        joiners = [join for join in admission_queue.joiners.values() if join.stage in missing]
        is_back = any(context.step in (join.report.commit, *join.report.snapshots) for join in joiners)
        is_gone = target < 0 and not is_back and lost_stages(context, member_reports, missing)
        if is_gone and context.setup.on_stage_lost in (LostStagePolicy.WAIT, LostStagePolicy.SPARE):
            self._disks = {}
        return result

    def _propose(
        self, rollback: Decision, lost: Sequence[int], member_reports: MemberReports, admission_queue: AdmissionQueue
    ) -> Decision | NoRollback:
        reports = _all_reports(member_reports, admission_queue)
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
        for_checkpoint = _awaited_for_checkpoint(
            context, _all_reports(member_reports, admission_queue), admission_queue
        )
        if disks or for_checkpoint or self._disks == {}:
            for peer in sorted(here):
                context.send(peer, LabsAwaited(disks, for_checkpoint))


def lost_stage_watch(context: StepContext) -> LostStageWatch:
    """Return the policy that suits a run."""
    if context.setup.awaits_disks:
        return ReturningLabs(context)
    return ReturningStages(context) if context.setup.awaits_stages else LostStageWatch(context)


def _all_reports(member_reports: MemberReports, admission_queue: AdmissionQueue) -> dict[str, MemberReport]:
    return member_reports.reports | {peer: join.report for peer, join in admission_queue.joiners.items()}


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
