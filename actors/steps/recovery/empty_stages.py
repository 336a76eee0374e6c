"""Stages that have lost all their members, and who takes them over if the run returns to a checkpoint.

`EmptyStages` records when each stage lost its last trusted member. If no newcomer comes for it in time, the leader's
change of view calls `stand_in`, which picks a replica of another stage to move there.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from actors.steps.consensus.decision import NO_CHECKPOINT
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.rebalance import may_serve
from actors.steps.recovery.replaced_stages import replaces_stages
from actors.steps.recovery.rollback import lost_stages
from actors.steps.shared.checkpoint_rules import has_store
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part
from actors.steps.shared.stage_assignment import (
    pending,
)
from actors.steps.shared.step_state import StepContext
from sharding.train_config import LostStagePolicy


class EmptyStages(Part):
    """Records in `context.times` when each stage lost its last member, and when each member was lost.

    The policies for lost stages measure their waits from these times. So a wait also runs during a pause without a
    quorum, and does not begin again with each slot that admits a newcomer.
    """

    def decided(self, change: DecisionChange) -> None:
        """Clear the times of loss after a commit or a rollback, since all stages are served again."""
        times = self._context.times
        if change.next_step or change.rolled_back:
            times.stage_lost_at.clear()
            times.fetch_ends_by.clear()
            holders = change.decision.holders  # one may have been lost between its report and the decision
            times.member_lost_at = {peer: at for peer, at in times.member_lost_at.items() if peer in holders}

    def slot_begun(self) -> None:
        """Note the time for each stage that the new view leaves without a member."""
        context = self._context
        for stage in filter(self._is_empty, range(context.setup.stages)):
            context.times.stage_lost_at.setdefault(stage, context.now)
        context.custody.view_changed()

    def peer_lost(self, peer: str) -> None:
        """Note the time if the lost peer was the last trusted member of its stage."""
        self._context.custody.link_changed(peer)
        member = self._context.view.member(peer)
        if member is not None:
            self._context.times.member_lost_at.setdefault(peer, self._context.now)
        if member is not None and self._context.custody.is_trusted_source(peer) and self._is_empty(member.stage):
            self._context.times.stage_lost_at[member.stage] = self._context.now

    def peer_up(self, peer: str) -> None:
        """Stop counting a stage as lost if the peer that is back is a trusted member of it."""
        self._context.custody.link_changed(peer)
        self._context.times.member_lost_at.pop(peer, None)
        if (member := self._context.view.member(peer)) is not None and self._context.custody.is_trusted_source(peer):
            self._context.times.stage_lost_at.pop(member.stage, None)

    def _is_empty(self, stage: int) -> bool:
        context = self._context
        peers = (member.peer_id for member in context.view.replicas(stage))
        return not any(peer in context.peers.reachable and context.custody.is_trusted_source(peer) for peer in peers)


def stages_to_restore(context: StepContext, member_reports: MemberReports) -> list[int]:
    """Return the stages that have lost all members, if a checkpoint will bring them back."""
    setup = context.setup
    empty = context.times.stage_lost_at
    # Where a driver replaces lost participants, the rollback itself admits the newcomers; see `replaced_stages.py`.
    if replaces_stages(context):
        return []
    if not empty or setup.train.on_stage_lost is not LostStagePolicy.ROLLBACK or context.step <= setup.first_commit:
        return []
    if context.saved.newest_checkpoint == NO_CHECKPOINT and setup.resumed_timeline < 0:
        return []
    return lost_stages(context, member_reports, [stage for stage in member_reports.missing_stages() if stage in empty])


def stand_in(context: StepContext, lost: Collection[int], leaving: Collection[str]) -> tuple[str, int] | None:
    """Return a member, and the lost stage that it takes over because too few newcomers have come for it.

    Members come one at a time from the largest stage, until the stages are even. After the rollback all load a state
    anyway, whereas a single replica would slow down the whole next step.
    """
    setup = context.setup
    view = context.view
    assigned = context.decision.assignments
    if not (lost and setup.layout.rebalance):
        return None
    # The trusted participants that have been given a stage, and are not admitted yet.
    coming = [peer for peer in pending(context) if context.custody.is_trusted_source(peer)]
    stays = context.peers.reachable.difference(leaving)
    staying_by_stage = [
        [replica.peer_id for replica in view.replicas(stage) if replica.peer_id in stays]
        for stage in range(setup.stages)
    ]
    # Wait for a participant that has already moved to a lost stage. One that has moved to any other stage is no
    # stand-in, and may not get in before the rollback.
    moved = (peer for peer in coming if len(assigned[peer]) > 1 and has_store(context, peer))
    awaits_stand_in = any(assigned[peer][-1] in lost for peer in moved)
    if awaits_stand_in or sum(map(len, staying_by_stage)) + len(coming) < setup.stages:
        return None
    # The replicas that each stage will have, counting only those that can load a checkpoint from the store.
    sizes = Counter(assigned[peer][-1] for peer in coming if has_store(context, peer))
    sizes.update(stage for stage, peers in enumerate(staying_by_stage) for peer in peers if has_store(context, peer))
    for stage in sorted(lost, key=sizes.__getitem__):
        if context.now < context.times.stage_lost_at[stage] + context.custody.patience_s(stage, setup.min_timeout_s):
            continue
        for peers in sorted(staying_by_stage, key=len, reverse=True):
            if len(peers) <= max(sizes[stage], view.tolerated) + 1:
                continue  # after the move, it would have no more replicas than the lost stage has now, or than may lie
            for peer in peers:
                if assigned[peer][-1] != stage and has_store(context, peer) and may_serve(context, peer, stage):
                    return peer, stage
    return None
