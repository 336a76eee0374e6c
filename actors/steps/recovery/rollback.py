"""Builds the decision by which a run returns to an earlier commit.

The leader calls `snapshot_rollback` or `checkpoint_rollback` when a stage is lost. Without a possible rollback they
return a `NoRollback` with the reason. Returns for other causes, such as in `sample_skips.py`, build on `rollback_to`.

`agreed_rollback` is for replicas with different parameters and no majority: they repeat the steps since they last
agreed. The hashes of every earlier commit were compared, and are in a signed decision. If the replicas differ again,
the optimizer state in that snapshot may be damaged already, so each further attempt goes back further.

A *place* is a checkpoint's (timeline, commit). A lost stage's *takers* are the members and joiners that can serve it;
the rollback admits those joiners. In an open run, only founders can be takers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from actors.migrations.levels import LAST_LEVEL
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import NO_CHECKPOINT, Decision
from actors.steps.consensus.leader_messages import ReadyToCommit
from actors.steps.consensus.membership_messages import AdmissionRequest
from actors.steps.consensus.timeline import MAX_ROLLBACKS
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.admission_queue import AdmissionQueue
from actors.steps.shared.best_step_rules import best_after_rollback
from actors.steps.shared.checkpoint_rules import is_guest, without_store
from actors.steps.shared.founders import founders_among
from actors.steps.shared.named_manifests import known_manifests, manifests_to_name
from actors.steps.shared.save_costs import follows_cost, returns_to_checkpoints
from actors.steps.shared.stage_assignment import may_hold
from actors.steps.shared.steering_rules import changes_at
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.voter_choice import new_member, with_voters
from sharding.plan.steering import CHECKPOINT_INTERVAL

LIAR_INTERVALS = 10
"""If voters may lie, rollbacks within this many snapshot intervals count as attempts in the same dispute. Otherwise a
replica could make the run repeat steps after every commit."""


@dataclass(frozen=True)
class NoRollback:
    """Why the run cannot return to an earlier commit."""

    reason: str


def lost_stages(context: StepContext, member_reports: MemberReports, missing: Collection[int]) -> list[int]:
    """Return the missing stages whose parameters no member can hold any more.

    A member may hold them if it cannot be reached or has not reported yet, if it was excluded from this step, or if it
    has the commit on its disk. Contributors do not count in an open run whose trusted members keep each stage.
    """
    return [
        stage
        for stage in missing
        if not any(_may_hold(context, member_reports, member) for member in context.view.replicas(stage))
    ]


def _may_hold(context: StepContext, member_reports: MemberReports, member: Voter) -> bool:
    peer = member.peer_id
    report = member_reports.reports.get(member.peer_id)
    if (
        peer in context.peers.gone
        or not context.custody.is_trusted_source(peer)
        or context.trust.is_overdue_source(peer, member.stage)
    ):
        return False
    if peer not in context.peers.reachable or report is None:
        return True
    return report.commit == context.step or context.step in report.snapshots or report.restoring


def snapshot_commits(
    context: StepContext, member_reports: MemberReports, admission_queue: AdmissionQueue
) -> dict[int, dict[int, set[str]]]:
    """Return stage -> commit -> reachable members and joiners with a snapshot of it."""
    holders: dict[int, dict[int, set[str]]] = {stage: {} for stage in range(context.setup.stages)}
    for member in context.view.members:
        report = member_reports.reports.get(member.peer_id)
        may_restore = member.peer_id in context.peers.reachable and context.trust.may_restore_stage(member.peer_id)
        if report is not None and may_restore:
            for commit in {*report.snapshots, *_copies_for(context, member.peer_id, member.stage)}:
                holders[member.stage].setdefault(commit, set()).add(member.peer_id)
    for peer, join in admission_queue.joiners.items():
        if _may_enter(context, peer, join):
            for commit in {*join.report.snapshots, *_copies_for(context, peer, join.stage)}:
                holders[join.stage].setdefault(commit, set()).add(peer)
    return holders


def _copies_for(context: StepContext, peer: str, stage: int) -> frozenset[int]:
    """Return the commits that a participant can fetch. A newcomer may not have heard of them yet; a guest gets none."""
    return frozenset() if peer in context.peers.tickets else context.saved.copies.commits_of(stage)


def snapshot_rollback(
    context: StepContext, member_reports: MemberReports, admission_queue: AdmissionQueue, lost: Collection[int]
) -> Decision | NoRollback:
    """Return to the newest commit of which each stage has a snapshot."""
    snapshots = snapshot_commits(context, member_reports, admission_queue)
    common = set.intersection(
        *({commit for commit in of_stage if commit <= context.step} for of_stage in snapshots.values())
    )
    if common:
        commit = max(common)
        return _rollback(context, admission_queue, {stage: snapshots[stage][commit] for stage in lost}, commit, None)
    if empty := [str(stage) for stage, commits in snapshots.items() if not commits]:
        return NoRollback(f"no reachable participant has a snapshot of stage {', '.join(empty)}")
    return NoRollback("there is no commit of which each stage has a snapshot")


def checkpoint_rollback(
    context: StepContext,
    member_reports: MemberReports,
    admission_queue: AdmissionQueue,
    lost: Collection[int],
    *,
    listed: bool = False,
    commit: int | None = None,
) -> Decision | NoRollback:
    """Return to the newest checkpoint that all participants can use.

    listed: the store was listed after the loss, so only that listing counts. It leaves out the checkpoints after which
    the training had diverged, which participants cannot tell from the others.
    commit: only the checkpoint of this commit will do.
    """
    # First find the newest checkpoint that is known and not damaged, and then check that each stage can load it.
    reports = {peer: member_reports.reports[peer] for peer in founders_among(context, member_reports.reports)}
    known = list(context.saved.listed_checkpoints)
    if not listed:
        known += [context.saved.newest_checkpoint, *(report.newest_checkpoint for report in reports.values())]
    usable = {place for place in known if context.may_exist(place) and place[1] <= context.step}
    if context.setup.checkpoint.is_sealed:
        usable &= known_manifests(context).keys()
    if context.setup.resumed_timeline >= 0:
        usable.add((context.setup.resumed_timeline, context.setup.first_commit))
    witnesses = list(reports.values())
    if context.setup.is_supervised:  # there, a newcomer loads the checkpoint of the step before it is admitted
        witnesses += [join.report for peer, join in admission_queue.joiners.items() if not is_guest(context, peer)]
    damaged = {name for report in witnesses for name, why in report.unusable_checkpoints.items() if why.damaged}
    usable = {place for place in usable if f"{place[0]}/{place[1]}" not in damaged}
    if commit is not None and not (usable := {place for place in usable if place[1] == commit}):
        return NoRollback(f"the members have no checkpoint of commit {commit}")
    if not usable:
        begins_again = listed and not known and _initial_rollback(context, member_reports, admission_queue, lost)
        return begins_again or NoRollback("there is no checkpoint that all participants can use")
    timeline, commit = max(usable)
    takers = _candidates(context, member_reports, admission_queue, lost)
    empty = {stage for stage, peers in takers.items() if not peers}
    if context.setup.checkpoint_interval:  # every stage gives up what it holds, so each needs a way back
        serving = {
            member.peer_id: member.stage for member in context.view.members if member.peer_id in context.peers.reachable
        }
        serving |= {peer: stage for stage, peers in takers.items() for peer in peers}
        snapshots = snapshot_commits(context, member_reports, admission_queue)
        empty |= {stage for stage in without_store(context, serving) if commit not in snapshots[stage]}
    if empty:
        stages = ", ".join(map(str, sorted(empty)))
        return NoRollback(f"no reachable participant can load the checkpoint of commit {commit} for stage {stages}")
    if waiting := _awaits_store(context, member_reports, set().union(*takers.values()), (timeline, commit)):
        return waiting
    return _rollback(context, admission_queue, takers, commit, (timeline, commit))


def _awaits_store(
    context: StepContext, member_reports: MemberReports, candidates: set[str], place: tuple[int, int]
) -> NoRollback | None:
    """Return the reason to wait if the run is at this checkpoint already, and members still try to read it.

    Another rollback would only help if it admitted a newcomer.
    """
    if context.decision.resumed_from != place or context.step != place[1] or candidates - context.view.peers:
        return None
    for peer in sorted(candidates):
        if why := member_reports.reports[peer].unusable_checkpoints.get(f"{place[0]}/{place[1]}"):
            return NoRollback(f"{context.name(peer)} keeps trying to load its checkpoint: {why.reason}")
    return None


def _candidates(
    context: StepContext,
    member_reports: MemberReports,
    admission_queue: AdmissionQueue,
    lost: Collection[int],
    holding: int | None = None,
) -> dict[int, set[str]]:
    """Return lost stage -> reachable members and joiners that can serve it; with `holding`, those with that commit."""
    takers: dict[int, set[str]] = {stage: set() for stage in lost}
    for member in context.view.members:
        report = member_reports.reports.get(member.peer_id) if member.peer_id in context.peers.reachable else None
        if member.stage in takers and report is not None and holding in (None, report.commit):
            takers[member.stage].add(member.peer_id)
    for peer, join in admission_queue.joiners.items():
        if join.stage in takers and holding in (None, join.report.commit) and _may_enter(context, peer, join):
            takers[join.stage].add(peer)
    return {stage: set(founders_among(context, peers)) for stage, peers in takers.items()}


def has_takers(
    context: StepContext, member_reports: MemberReports, admission_queue: AdmissionQueue, lost: Collection[int]
) -> bool:
    """Whether each lost stage has a member, or a joiner that a rollback could admit."""
    return all(_candidates(context, member_reports, admission_queue, lost).values())


def _initial_rollback(
    context: StepContext, member_reports: MemberReports, admission_queue: AdmissionQueue, lost: Collection[int]
) -> Decision | NoRollback | None:
    """Return to commit 0 once new shards of each lost stage hold it; None for a run that cannot begin again.

    Only a young run begins again. After two intervals of checkpoints and of snapshots, having neither is a fault, for
    which the run does not give up all its steps. A fine-tuning of all weights never begins again, since other stages
    may have no participant that can read the pretrained weights.
    """
    setup = context.setup
    interval = max(setup.checkpoint_interval, setup.train.local_snapshot_interval) if setup.checkpoint_interval else 0
    may_lack_both = context.step <= 2 * interval or follows_cost(setup, CHECKPOINT_INTERVAL)
    is_young = context.saved.newest_checkpoint == NO_CHECKPOINT and may_lack_both
    if not is_young or (setup.model.pretrained_hash and not setup.model.lora_rank):
        return None
    takers = _candidates(context, member_reports, admission_queue, lost, holding=0)
    if empty := ", ".join(str(stage) for stage in sorted(lost) if not takers[stage]):
        return NoRollback(f"there is no checkpoint yet; the run begins again when a newcomer has built stage {empty}")
    return _rollback(context, admission_queue, takers, 0, None)


def first_commit_rollback(
    context: StepContext, member_reports: MemberReports, admission_queue: AdmissionQueue, lost: Collection[int]
) -> Decision | NoRollback:
    """Return to commit 0, in a run that `has_takers`, all of which can get the initial weights by themselves."""
    return _rollback(context, admission_queue, _candidates(context, member_reports, admission_queue, lost), 0, None)


def _rollback(
    context: StepContext,
    admission_queue: AdmissionQueue,
    entering: dict[int, set[str]],
    commit: int,
    checkpoint: tuple[int, int] | None,
) -> Decision | NoRollback:
    """Return the decision. Its view includes the participants that will serve the lost stages.

    Args:
        context: shared state.
        admission_queue: has the requests of those that are not in the view.
        entering: lost stage -> participants that can serve it.
        commit: to return to.
        checkpoint: timeline and commit to load; None to load snapshots.
    """
    view = context.view
    members = {member.peer_id: member for member in view.members}
    names = {member.name for member in view.members}
    for peers in entering.values():
        for peer in sorted(peers - members.keys()):
            join = admission_queue.joiners[peer]
            if join.name not in names:
                members[peer] = new_member(context, peer, join)
                names.add(join.name)
    decision = rollback_to(context, tuple(sorted(members.values())), commit, checkpoint)
    if not can_remember(context, decision):
        count = len(context.decision.rollbacks)
        return NoRollback(f"its decisions have no room for more than {count:,} rollbacks. Resume it from a checkpoint")
    return decision


def can_remember(context: StepContext, rollback: Decision) -> bool:
    """Whether the run can remember another rollback."""
    return len(rollback.rollbacks) <= MAX_ROLLBACKS and context.shape.has_room(rollback)


def rollback_to(
    context: StepContext, after: tuple[Voter, ...], commit: int, checkpoint: tuple[int, int] | None
) -> Decision:
    """Return the decision by which the members `after` continue from a checkpoint, or from snapshots if it is None."""
    decision = context.decision
    newest = context.saved.newest_checkpoint
    rollback = replace(
        decision,
        slot=decision.slot + 1,
        members=after,
        step=commit,
        record=None,
        averages={},
        holders=(),
        resumed_from=checkpoint,
        newest_checkpoint=newest if newest[1] <= commit else checkpoint or NO_CHECKPOINT,
        rollbacks=(*decision.rollbacks, (context.step, commit)),
        receipts={},
        omitted_details=b"",
        evidence=(),
        level=LAST_LEVEL,
        level_order=None,
        changes=changes_at(context, commit),
        codec_learns=True,
        load_signs=(),
        postpones_snapshot=False,
        adds_snapshot=False,
        postpones_checkpoint=False,
        best=best_after_rollback(decision.best, commit),
        manifests=manifests_to_name(context, commit),
    )
    return with_voters(context, rollback)


def _may_enter(context: StepContext, peer: str, join: AdmissionRequest) -> bool:
    """Whether a rollback may admit a joiner: it is reachable, may restore its stage, and is on this timeline."""
    here = peer in context.peers.reachable and peer not in context.peers.gone and context.view.member(peer) is None
    may = may_hold(context, peer, join.stage) and context.trust.may_restore_stage(peer)
    return here and may and join.report.timeline == context.timeline


def agreed_rollback(context: StepContext, reports: Mapping[str, ReadyToCommit]) -> Decision | None:
    """Return a rollback to the newest untried snapshot, or else to a checkpoint if the policy allows; or None."""
    rollback = _untried(context, reports)
    return rollback if rollback is not None and can_remember(context, rollback) else None


def _untried(context: StepContext, reports: Mapping[str, ReadyToCommit]) -> Decision | None:
    setup = context.setup
    # Go back beyond every commit that this dispute has already returned to.
    since = context.step - (LIAR_INTERVALS * setup.train.local_snapshot_interval if context.view.tolerated else 0)
    before = min([context.step, *(commit for step, commit in context.decision.rollbacks if step >= since)])
    common = set.intersection(*(_snapshots(context, stage, reports) for stage in range(setup.stages)))
    if usable := [commit for commit in common if setup.first_commit <= commit < before]:
        return rollback_to(context, context.view.members, max(usable), None)
    if context.view.tolerated:  # a liar may have announced a checkpoint that does not exist
        return None
    checkpoint = context.saved.newest_checkpoint
    if returns_to_checkpoints(setup) and context.may_exist(checkpoint) and checkpoint[1] < before:
        return rollback_to(context, context.view.members, checkpoint[1], checkpoint)
    return None


def _snapshots(context: StepContext, stage: int, reports: Mapping[str, ReadyToCommit]) -> set[int]:
    """Return the commits of a stage that all its replicas have on their disks, or more of them than may lie."""
    kept = [
        set(reports[replica.peer_id].snapshots)
        for replica in context.view.replicas(stage)
        if replica.peer_id in reports
    ]
    replicas_with = Counter(commit for commits in kept for commit in commits)
    return {commit for commit, count in replicas_with.items() if count >= min(len(kept), context.view.tolerated + 1)}
