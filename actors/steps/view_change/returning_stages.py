"""The policy for lost stages in a club or among invited sites, where a missing stage is usually only switched off."""

from __future__ import annotations

from collections.abc import Sequence

from actors.steps.consensus.decision import Decision, MemberReport
from actors.steps.consensus.leader_messages import LabsAwaited
from actors.steps.core.step_state import StepContext
from actors.steps.planning.member_reports import MemberReports
from actors.steps.view_change.absent_labs import awaited_disks, awaited_for_checkpoint, lab_names
from actors.steps.view_change.admission_queue import AdmissionQueue
from actors.steps.view_change.lost_stage import LostStageWatch
from actors.steps.view_change.rollback import NoRollback, checkpoint_rollback, lost_stages, snapshot_rollback
from sharding.train_config import LostStagePolicy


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
    """Also waits for each absent lab whose disk may save steps; see `absent_labs.py`."""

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
        for_checkpoint = awaited_for_checkpoint(context, _all_reports(member_reports, admission_queue), admission_queue)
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
