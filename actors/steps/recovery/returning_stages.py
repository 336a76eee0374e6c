"""The policy for lost stages among invited sites or in a club, where a missing stage is usually only switched off.

A machine that comes back has snapshots on its disk, which may be newer than any checkpoint. So the leader hears what
each stage's machine has before it chooses the commit to return to. This refines the policy of `lost_stage.py`.
"""

from __future__ import annotations

from collections.abc import Sequence

from actors.steps.consensus.decision import Decision, MemberReport
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.admission_queue import AdmissionQueue
from actors.steps.recovery.lost_stage import LostStageWatch
from actors.steps.recovery.rollback import NoRollback, checkpoint_rollback, lost_stages, snapshot_rollback
from sharding.train_config import LostStagePolicy


class ReturningStages(LostStageWatch):
    """Waits until each stage has a machine that knows what is on its disk, and then gives up the fewest steps."""

    def apply_policy(
        self, missing: Sequence[int], member_reports: MemberReports, admission_queue: AdmissionQueue
    ) -> Decision | NoRollback:
        """Return the rollback to propose, or why there is none. See `LostStageWatch`."""
        context = self._context
        assigned = self._context.decision.assignments
        if context.setup.train.on_stage_lost is LostStagePolicy.STOP:
            return super().apply_policy(missing, member_reports, admission_queue)
        reports = all_reports(member_reports, admission_queue)
        stage_of = {peer: assigned[peer][-1] for peer in context.peers.reachable if peer in assigned}
        if empty := sorted(set(missing) - set(stage_of.values())):
            return NoRollback("; ".join(map(self._awaited, empty)))
        starting = [peer for peer in stage_of if peer in reports and reports[peer].restoring]
        if starting:
            return NoRollback(f"{context.names(sorted(starting))} must first load a stage")
        lost = lost_stages(context, member_reports, missing)
        if awaited := sorted(set(missing) - set(lost)):
            return NoRollback("; ".join(map(self._awaited, awaited)))
        if any(
            stage_of.get(peer) in lost and context.step in (report.commit, *report.snapshots)
            for peer, report in reports.items()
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
        """Whether to propose this rollback to snapshots at once, because no usable checkpoint is later."""
        context = self._context
        if context.setup.train.on_stage_lost is not LostStagePolicy.ROLLBACK:
            return True
        # The run has already returned to a checkpoint of this step. It gives that up only if it is damaged.
        if (source := context.decision.resumed_from) is not None and source[1] == context.step:
            failures = (
                report.unusable_checkpoints.get(f"{source[0]}/{source[1]}") for report in reports.reports.values()
            )
            if not any(failure and failure.damaged for failure in failures):  # members keep trying a store that fails
                return False
            if context.setup.checkpoint.keepers and context.saved.listed_at < self._since:
                return False  # only a new listing shows which older checkpoint is whole
        other = checkpoint_rollback(context, reports, queue, lost)
        return isinstance(other, NoRollback) or other.step <= rollback.step

    def _awaited(self, stage: int) -> str:
        context = self._context
        assigned = [peer for peer, stages in context.decision.assignments.items() if stages[-1] == stage]
        known = [peer for peer in assigned if peer in context.peers.names or context.view.member(peer) is not None]
        return f"stage {stage} waits for {' or '.join(sorted(map(context.name, known))) or 'a machine'}"


def all_reports(member_reports: MemberReports, admission_queue: AdmissionQueue) -> dict[str, MemberReport]:
    """Return what members and joiners have reported, by peer id."""
    return member_reports.reports | {peer: join.report for peer, join in admission_queue.joiners.items()}
