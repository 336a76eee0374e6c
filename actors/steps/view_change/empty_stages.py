"""Stages that have lost all their members, and who takes them over if the run returns to a checkpoint."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from actors.steps.consensus.decision import NO_CHECKPOINT
from actors.steps.core.founders import is_trusted_source
from actors.steps.core.hooks import DecisionChange
from actors.steps.core.part import Part
from actors.steps.core.stage_assignment import pending
from actors.steps.core.step_state import StepContext
from actors.steps.core.store_access import has_store
from actors.steps.planning.member_reports import MemberReports
from actors.steps.view_change.absent_holders import patience_s, stage_founders
from actors.steps.view_change.rebalance import may_serve
from actors.steps.view_change.rollback import lost_stages
from sharding.train_config import LostStagePolicy


class EmptyStages(Part):
    """Notes when a stage loses its last member. The wait for its replicas then runs during a pause without a quorum,
    too, and does not begin again with each newcomer's slot."""

    def decided(self, change: DecisionChange) -> None:
        """All stages are served again."""
        if change.next_step or change.rolled_back:
            self._context.times.stage_lost_at.clear()
            self._context.times.fetch_ends_by.clear()

    def slot_begun(self) -> None:
        """The view may have a stage without a member."""
        context = self._context
        for stage in filter(self._is_empty, range(context.setup.stages)):
            context.times.stage_lost_at.setdefault(stage, context.now)
        for stage in range(context.setup.stages):
            self._count_founders(stage)

    def _count_founders(self, stage: int) -> None:
        context = self._context
        times = context.times
        if not context.setup.layout.has_holders:
            return
        founders = stage_founders(context, stage)
        here = len(context.peers.reachable.intersection(founders))
        if here == len(founders):
            times.founders_back_at.setdefault(stage, context.now)
        else:
            times.founders_back_at.pop(stage, None)
        if here < min(2, context.setup.layout.holders_of(stage)):
            times.holder_missed_at.setdefault(stage, context.now)
        else:
            times.holder_missed_at.pop(stage, None)

    def _founder_changed(self, peer: str) -> None:
        decision = self._context.decision
        if peer in decision.assignments and peer not in decision.contributors:
            self._count_founders(decision.assignments[peer][-1])

    def peer_lost(self, peer: str) -> None:
        """It may have been the last one."""
        self._founder_changed(peer)
        member = self._context.view.member(peer)
        if member is not None and is_trusted_source(self._context, peer) and self._is_empty(member.stage):
            self._context.times.stage_lost_at[member.stage] = self._context.now

    def peer_up(self, peer: str) -> None:
        """It may bring its stage back."""
        self._founder_changed(peer)
        if (member := self._context.view.member(peer)) is not None and is_trusted_source(self._context, peer):
            self._context.times.stage_lost_at.pop(member.stage, None)

    def _is_empty(self, stage: int) -> bool:
        context = self._context
        peers = (member.peer_id for member in context.view.replicas(stage))
        return not any(peer in context.peers.reachable and is_trusted_source(context, peer) for peer in peers)


def stages_to_restore(context: StepContext, member_reports: MemberReports) -> list[int]:
    """Return the stages that have lost all members, if a checkpoint will bring them back."""
    setup = context.setup
    empty = context.times.stage_lost_at
    if not empty or setup.on_stage_lost is not LostStagePolicy.ROLLBACK or context.step <= setup.first_commit:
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
    if not (lost and setup.rebalance):
        return None
    coming = [peer for peer in pending(context) if is_trusted_source(context, peer)]
    stays = context.peers.reachable.difference(leaving)
    here = [[one.peer_id for one in view.replicas(stage) if one.peer_id in stays] for stage in range(setup.stages)]
    # One that has once moved to another stage is no stand-in, and may not get in before the rollback.
    moved = (peer for peer in coming if len(assigned[peer]) > 1 and has_store(context, peer))
    awaits_stand_in = any(assigned[peer][-1] in lost for peer in moved)
    if awaits_stand_in or sum(map(len, here)) + len(coming) < setup.stages:
        return None
    sizes = Counter(assigned[peer][-1] for peer in coming if has_store(context, peer))
    sizes.update(stage for stage, peers in enumerate(here) for peer in peers if has_store(context, peer))
    for stage in sorted(lost, key=sizes.__getitem__):
        if context.now < context.times.stage_lost_at[stage] + patience_s(context, stage):
            continue
        for peers in sorted(here, key=len, reverse=True):
            for peer in peers if len(peers) > max(sizes[stage], view.tolerated) + 1 else ():
                if assigned[peer][-1] != stage and has_store(context, peer) and may_serve(context, peer, stage):
                    return peer, stage
    return None
