"""Stages that no reachable member serves: wait for members that may still hold them, then apply the run's policy.

The leader calls `apply_policy` while a stage has no worker. The stage is only *missing* while some member may still
hold its parameters, and *lost* after that. `train.on_stage_lost` then ends the run, or has it return to snapshots or a
checkpoint (`rollback.py`). `lost_stage_choice.py` picks the variant of `LostStageWatch` that suits a run.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from actors.run_events.planning import RollbackProposed
from actors.steps.consensus.decision import NO_CHECKPOINT, Decision
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.admission_queue import AdmissionQueue
from actors.steps.recovery.replaced_stages import awaited_until, newest_rollback
from actors.steps.recovery.rollback import NoRollback, checkpoint_rollback, has_takers, lost_stages, snapshot_rollback
from actors.steps.shared.checkpoint_rules import others_have_store
from actors.steps.shared.effects import ListCheckpoints
from actors.steps.shared.save_costs import follows_cost, returns_to_checkpoints
from actors.steps.shared.step_state import StepContext
from sharding.plan.steering import CHECKPOINT_INTERVAL
from sharding.train_config import LostStagePolicy


@dataclass(frozen=True)
class StartFailure:
    """Why a run cannot begin with its checkpoint."""

    reason: str
    damaged_checkpoint: tuple[int, int] | None
    """Timeline and commit; None if the store failed, so that the checkpoint may be whole."""


def leaves_rollback_to_others(context: StepContext) -> bool:
    """Whether this leader cannot list the checkpoints to which the run may return, and another member can."""
    return returns_to_checkpoints(context.setup) and others_have_store(context)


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

        The leader calls it again after every change, and when the timer "lost" expires. It goes through three phases:
        wait while a member may still hold the stage, wait a little longer for a replica to return, and choose a
        rollback.

        Args:
            missing: stages that no reachable member serves.
            member_reports: what members hold.
            admission_queue: what joiners hold.
        """
        context = self._context
        setup = self._context.setup
        # "participant", or an open run's word for its trusted members.
        who = context.trust.custodian
        stages = ", ".join(map(str, missing))
        why = f"no {who} that can be reached has the newest weights of stage {stages}, those after step {context.step}"
        context.trust.stages_missing(missing)
        lost = lost_stages(context, member_reports, missing) if context.step > setup.first_commit else []
        if not lost:
            self._since = math.inf
            return NoRollback(why)
        if leaves_rollback_to_others(context):
            return NoRollback(f"{why}, and a leader with a checkpoint store has to choose the checkpoint")
        if self._since == math.inf:
            self._since = context.now
            if returns_to_checkpoints(setup):
                context.out.append(ListCheckpoints())  # the members that knew of the newest one may be lost
        due_at = max(map(self._awaited_until, lost))
        listed_by = self._since + min(setup.heartbeat_s, setup.min_timeout_s)
        wait_s = max(due_at, listed_by) - context.now
        if wait_s > 0:
            context.timeouts.after(context.now, ("lost",), wait_s, "")
            return NoRollback(why)
        if setup.train.on_stage_lost is LostStagePolicy.STOP:
            stages = ", ".join(map(str, lost))
            context.fail(f"all replicas of stage {stages} are lost, and train.on_stage_lost=stop ends the run")
            return NoRollback(why)
        if returns_to_checkpoints(setup):
            listed = context.saved.listed_at >= self._since
            result = checkpoint_rollback(context, member_reports, admission_queue, lost, listed=listed)
            takes_snapshots = setup.train.on_stage_lost is not LostStagePolicy.ROLLBACK
            is_initial = isinstance(result, Decision) and not result.step and follows_cost(setup, CHECKPOINT_INTERVAL)
            # Newer snapshots win over the checkpoint if the policy allows snapshots, if the run has holders, who write
            # one after each round, or if the run would begin anew because it has put off its first checkpoint.
            if (context.recovery.relies_on_snapshots or takes_snapshots or is_initial) and isinstance(result, Decision):
                # Founders that went off while they wrote their snapshots still have those of the round before.
                by_snapshots = snapshot_rollback(context, member_reports, admission_queue, lost)
                if isinstance(by_snapshots, Decision) and by_snapshots.step > result.step:
                    result = by_snapshots
            # No checkpoint can be used. Snapshots will do if the policy allows them, or the run has had no checkpoint
            # yet.
            if isinstance(result, NoRollback) and (takes_snapshots or (listed and not self._has_had_checkpoint())):
                # Members that restart load their snapshots, so none of them would ever offer commit 0.
                by_snapshots = snapshot_rollback(context, member_reports, admission_queue, lost)
                result = by_snapshots if isinstance(by_snapshots, Decision) else result
        else:
            result = snapshot_rollback(context, member_reports, admission_queue, lost)
        if isinstance(result, Decision):
            return self._propose(result, lost, member_reports, admission_queue)
        if returns_to_checkpoints(setup) and not context.timeouts.is_running(("lost",)):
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
        return lost_at + context.custody.patience_s(stage, self._patience_s())

    def _has_had_checkpoint(self) -> bool:
        saved = self._context.saved
        is_resumed = self._context.setup.resumed_timeline >= 0
        return is_resumed or bool(saved.listed_checkpoints) or saved.newest_checkpoint != NO_CHECKPOINT

    def _patience_s(self) -> float:
        """Return how long to wait for a member that may still hold a lost stage."""
        return self._context.setup.min_timeout_s

    def unusable_checkpoint(self, missing: Sequence[int], member_reports: MemberReports) -> StartFailure | None:
        """Return why a resumed run cannot begin: all replicas of a missing stage have failed to load its checkpoint.

        Return None while one of them may still succeed, and in any later step.
        """
        context = self._context
        begins = context.step == context.setup.first_commit and context.setup.resumed_timeline >= 0
        place = f"{context.setup.resumed_timeline}/{context.setup.first_commit}"
        if not begins:
            return None
        for stage in missing:
            reports = [member_reports.reports.get(member.peer_id) for member in context.view.replicas(stage)]
            unusable = [report.unusable_checkpoints.get(place) for report in reports if report is not None]
            if len(unusable) == len(reports) and unusable and all(unusable) and (first := unusable[0]) is not None:
                if context.decision.rollbacks and not all(failure and failure.damaged for failure in unusable):
                    continue  # the run has read this store before, so it waits until the store is back
                reason = f"no replica of stage {stage} can use the checkpoint of commit {context.step}: {first.reason}"
                damaged = (context.setup.resumed_timeline, context.step) if first.damaged else None
                return StartFailure(reason, damaged)
        return None


class ReplacedStages(LostStageWatch):
    """The policy on a Ray cluster, whose driver starts a newcomer for each lost participant.

    The run returns only once each lost stage has a *taker*, a participant that can serve it. See `replaced_stages.py`.
    """

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._has_waited_for_store = False

    def apply_policy(
        self, missing: Sequence[int], member_reports: MemberReports, admission_queue: AdmissionQueue
    ) -> Decision | NoRollback:
        """Return the rollback to propose, or why there is none. See `LostStageWatch`."""
        context = self._context
        lost = lost_stages(context, member_reports, missing)
        if not lost:
            self._since = math.inf
            return self._waiting(missing)
        if leaves_rollback_to_others(context):
            return NoRollback("a stage is lost, and a leader with a checkpoint store has to choose the checkpoint")
        self._list_checkpoints()
        patience_s = max(awaited_until(context, stage) for stage in lost) - context.now
        context.timeouts.after(context.now, ("lost",), patience_s if patience_s > 0 else context.setup.heartbeat_s, "")
        is_listed = context.saved.listed_at >= self._since
        if patience_s > 0 or not has_takers(context, member_reports, admission_queue, lost):
            return self._waiting(missing)
        # At the first commit, a taker gets its stage as the founders did.
        if context.step <= context.setup.first_commit or not (is_listed or self._has_waited_for_store):
            return self._waiting(missing)
        result = newest_rollback(context, member_reports, admission_queue, lost, listed=is_listed)
        if isinstance(result, Decision):
            return self._propose(result, lost, member_reports, admission_queue)
        if result is None:
            return self._waiting(missing)
        return NoRollback(f"stage {', '.join(map(str, lost))} is lost, and {result.reason}")

    def _list_checkpoints(self) -> None:
        """List the store, as the members that knew of the newest checkpoint may be lost. Repeat it, as it may fail."""
        context = self._context
        if not self._since <= context.now < self._since + context.setup.min_timeout_s:
            self._has_waited_for_store = self._since < math.inf
            self._since = context.now
            context.out.append(ListCheckpoints())

    def _waiting(self, missing: Sequence[int]) -> NoRollback:
        context = self._context
        served = {member.stage for member in context.view.members if member.peer_id in context.peers.reachable}
        if empty := [stage for stage in missing if stage not in served]:
            return NoRollback(f"stage {', '.join(map(str, empty))} has no replica, and waits for another participant")
        return NoRollback(f"stage {', '.join(map(str, missing))} is being loaded")
