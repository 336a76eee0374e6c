"""The policy for lost stages on a Ray cluster, whose driver starts a newcomer for each participant that it loses.

    a stage's last replica is gone ─> a surplus replica moves there, or a newcomer is assigned to it
        ─> the rollback admits it ─> the others load their own stages in place, while its shards are being built

The run returns to the newest commit that snapshots, a checkpoint or the initial weights give every stage. It does so
only once each lost stage has a *taker*, a participant that can serve it, since a replica that was merely frozen may
come back until then.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from actors.steps.consensus.decision import NO_CHECKPOINT, Decision
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.admission_queue import AdmissionQueue
from actors.steps.recovery.rebalance import may_serve
from actors.steps.recovery.rollback import (
    NoRollback,
    checkpoint_rollback,
    first_commit_rollback,
    lost_stages,
    snapshot_commits,
    snapshot_rollback,
)
from actors.steps.shared.checkpoint_rules import is_guest
from actors.steps.shared.stage_assignment import pending
from actors.steps.shared.step_state import StepContext
from sharding.train_config import LostStagePolicy

BRIEF_PAUSE_S = 5.0
"""A silent replica is awaited for at least this long after its link has broken. A process that has ended is not."""
RELOAD_BYTES_PER_S = 500e6
"""The assumed speed at which a rollback loads the largest stage's memory."""


def replaces_stages(context: StepContext) -> bool:
    """Whether this policy applies."""
    return context.setup.is_supervised and context.setup.train.on_stage_lost is not LostStagePolicy.STOP


def awaited_until(context: StepContext, stage: int) -> float:
    """Return until when the run waits for the silent replicas of a stage; now if there are none.

    It waits for as long as a rollback would take. Whether or not the replica returns, that costs at most twice as much
    as the better choice would have.
    """
    setup = context.setup
    silent_since = [
        since
        for peer, since in context.times.member_lost_at.items()
        if peer not in context.peers.ended and context.decision.assignments[peer][-1] == stage
    ]
    if not silent_since:
        return context.now
    saved = max(setup.first_commit, context.saved.newest_checkpoint[1], *context.rollback_candidates)
    reload_s = max(setup.stage_bytes, default=0) / RELOAD_BYTES_PER_S
    rollback_s = (context.step - saved) * context.times.step_s + reload_s
    return max(silent_since) + min(max(BRIEF_PAUSE_S, rollback_s), setup.min_timeout_s)


def without_taker(context: StepContext, stages: Collection[int]) -> list[int]:
    """Return those of these stages to which no reachable participant is assigned, be it a member or a joiner."""
    here = {*pending(context), *(context.view.peers & context.peers.reachable)}
    taken = {context.decision.assignments[peer][-1] for peer in here}
    return [stage for stage in stages if stage not in taken]


def surplus_replica(context: StepContext, reports: MemberReports, leaving: Collection[str]) -> tuple[str, int] | None:
    """Return a member that its stage can do without, and the lost stage that it takes.

    Spares go first, then those of the largest stage. Nobody moves while the run would still lack a participant.
    """
    missing = reports.missing_stages()
    if not (missing and context.setup.layout.rebalance and context.view.number > 0):
        return None
    empty = without_taker(context, lost_stages(context, reports, missing))
    staying = [
        [member.peer_id for member in context.view.replicas(stage) if member.peer_id in reports.reports]
        for stage in range(context.setup.stages)
    ]
    staying = [[peer for peer in peers if peer not in leaving] for peers in staying]
    surplus = [peers for peers in staying if len(peers) > 1 + context.view.tolerated]
    if sum(len(peers) - 1 for peers in surplus) < len(empty):
        return None

    def dispensability(peer: str) -> tuple[bool, bool, int, int]:
        """Rank a replica for the move. A stage keeps the one that has its parameters, and the most snapshots."""
        report = reports.reports[peer]
        replicas = staying[context.decision.assignments[peer][-1]]
        return not reports.is_worker(peer), peer in context.decision.spares, len(replicas), -len(report.snapshots)

    movable = [peer for peers in surplus for peer in peers if not is_guest(context, peer)]
    for stage in empty:
        able = [peer for peer in movable if may_serve(context, peer, stage)]
        if able and context.now >= awaited_until(context, stage):
            return max(able, key=dispensability), stage
    return None


def newest_rollback(
    context: StepContext, reports: MemberReports, queue: AdmissionQueue, lost: Sequence[int], *, listed: bool
) -> Decision | NoRollback | None:
    """Return the rollback that gives up the fewest steps. `listed`: the store was listed after the loss.

    Returns None if the takers can load the step under way by themselves. They are then admitted like any joiner.
    """
    snapshots = snapshot_commits(context, reports, queue)
    if all(context.step in snapshots[stage] for stage in lost):  # the other stages still hold that commit
        return None
    by_snapshots = snapshot_rollback(context, reports, queue, lost)
    by_checkpoint = checkpoint_rollback(context, reports, queue, lost, listed=listed)
    possible = [rollback for rollback in (by_snapshots, by_checkpoint) if isinstance(rollback, Decision)]
    if not possible:
        has_saved = context.saved.newest_checkpoint != NO_CHECKPOINT or context.setup.resumed_timeline >= 0
        return by_checkpoint if has_saved or not listed else first_commit_rollback(context, reports, queue, lost)
    newest = max(possible, key=lambda rollback: rollback.step)  # of two equal ones the snapshots, which are nearer
    is_repeat = newest.step == context.step and newest.resumed_from == context.decision.resumed_from
    return None if is_repeat else newest
