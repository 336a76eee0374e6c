"""Stages that no reachable member serves: wait for members that may still hold them, then apply the run's policy."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from actors.run_events.planning import RollbackProposed
from actors.steps.consensus.decision import NO_CHECKPOINT, Decision
from actors.steps.core.effects import ListCheckpoints
from actors.steps.core.founders import founders_among
from actors.steps.core.step_state import StepContext
from actors.steps.core.store_access import others_have_store
from actors.steps.planning.member_reports import MemberReports
from actors.steps.view_change.absent_holders import patience_s
from actors.steps.view_change.admission_queue import AdmissionQueue
from actors.steps.view_change.rollback import NoRollback, checkpoint_rollback, lost_stages, snapshot_rollback
from sharding.train_config import LostStagePolicy

FETCH_TIMEOUTS = 10
FETCH_BYTES_PER_S = 4e6
"""A founder has this many minimum timeouts, and the time at this rate, to fetch its stage from contributors."""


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
        who = "founder" if setup.layout.reserved_stages else "participant"
        why = f"no reachable {who} holds commit {context.step} of stage {', '.join(map(str, missing))}"
        if setup.layout.reserved_stages and not setup.layout.has_holders:
            self._limit_fetches(missing)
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

    def _limit_fetches(self, missing: Sequence[int]) -> None:
        """Give a founder that is back some time to fetch its stage. Contributors may say for ever that they have it."""
        context = self._context
        setup = context.setup
        deadlines = context.times.fetch_ends_by
        assigned = context.decision.assignments
        back = {assigned[peer][-1] for peer in founders_among(context, assigned.keys() & context.peers.reachable)}
        for stage in deadlines.keys() - back.intersection(missing):
            del deadlines[stage]
        for stage in back.intersection(missing):
            limit_s = FETCH_TIMEOUTS * setup.min_timeout_s + setup.needs(stage) / FETCH_BYTES_PER_S
            if (left := deadlines.setdefault(stage, context.now + limit_s) - context.now) > 0:
                context.timeouts.after(context.now, ("lost",), min(left, setup.min_timeout_s), "")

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
