"""Replicas with different parameters, and no majority among them: the run repeats the steps since they last agreed.

The hashes of every earlier commit were compared, and are in a signed decision. If the replicas differ again, the
optimizer state in that snapshot may be damaged already, so each further attempt goes back further. Pure functions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from actors.steps.consensus.decision import Decision
from actors.steps.consensus.leader_messages import ReadyToCommit
from actors.steps.core.setup import LostStagePolicy
from actors.steps.core.step_state import StepContext
from actors.steps.view_change.rollback import is_allowed, rollback_to

LIAR_INTERVALS = 10
"""If voters may lie, rollbacks within this many snapshot intervals count as attempts in the same dispute. Otherwise a
replica could make the run repeat steps after every commit."""


def agreed_rollback(context: StepContext, reports: Mapping[str, ReadyToCommit]) -> Decision | None:
    """Return to the newest snapshot that was not tried, or else to a checkpoint if the policy says so; None without."""
    rollback = _untried(context, reports)
    return rollback if rollback is not None and is_allowed(context, rollback) else None


def _untried(context: StepContext, reports: Mapping[str, ReadyToCommit]) -> Decision | None:
    setup = context.setup
    since = context.step - (LIAR_INTERVALS * setup.snapshot_interval if context.view.tolerated else 0)
    before = min([context.step, *(commit for step, commit in context.decision.rollbacks if step >= since)])
    common = set.intersection(*(_snapshots(context, stage, reports) for stage in range(setup.stages)))
    if usable := [commit for commit in common if setup.first_commit <= commit < before]:
        return rollback_to(context, context.view.members, max(usable), None)
    if context.view.tolerated:  # a liar may have announced a checkpoint that does not exist
        return None
    checkpoint = context.saved.newest_checkpoint
    if setup.on_stage_lost is LostStagePolicy.ROLLBACK and context.may_exist(checkpoint) and checkpoint[1] < before:
        return rollback_to(context, context.view.members, checkpoint[1], checkpoint)
    return None


def _snapshots(context: StepContext, stage: int, reports: Mapping[str, ReadyToCommit]) -> set[int]:
    """Return the commits of a stage that all its replicas have on their disks, or more of them than may lie."""
    kept = [set(reports[one.peer_id].snapshots) for one in context.view.replicas(stage) if one.peer_id in reports]
    holders = Counter(commit for commits in kept for commit in commits)
    return {commit for commit, count in holders.items() if count >= min(len(kept), context.view.tolerated + 1)}
