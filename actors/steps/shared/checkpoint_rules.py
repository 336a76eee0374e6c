"""Who can use the store of checkpoints, and which steps are saved.

A guest, which has come with a ticket, usually cannot use the store unless that is sealed, and neither can a site
without `checkpoint.url`. Each participant says which it is when a link forms; in a large mesh, by `StoreAccess`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from actors.steps.shared.step_state import StepContext


def is_guest(context: StepContext, peer: str) -> bool:
    """Whether a participant has come with a ticket."""
    return peer in context.peers.tickets or peer in context.decision.tickets.values()


def has_store(context: StepContext, peer: str) -> bool:
    """Whether a participant can use the store.

    Until a peer has said so, assume that it can if this participant can. Assume that of a guest only if the store is
    sealed (encrypted).
    """
    own = context.setup.checkpoint_interval > 0
    if peer == context.me.peer_id:
        return own
    if not context.trust.may_use_store(peer):
        return False
    declared = context.peers.stores.get(peer)
    if declared is not None:
        return declared
    return own and (context.setup.checkpoint.is_sealed or not is_guest(context, peer))


def others_have_store(context: StepContext) -> bool:
    """Whether this participant has no store, but a member that it can reach has."""
    members = (member.peer_id for member in context.view.members if member.peer_id in context.peers.reachable)
    return not has_store(context, context.me.peer_id) and any(has_store(context, peer) for peer in members)


def is_step_saved(context: StepContext) -> bool:
    """Whether the step under way can begin without any member's state: from a checkpoint, or as the run began."""
    return context.step <= max(context.setup.first_commit, context.saved.newest_checkpoint[1])


def writers(context: StepContext, holders: Iterable[str]) -> dict[str, int]:
    """Return peer -> stage for the members that write a part of a commit's checkpoint, ordered by peer id.

    `holders` are the replicas that have the commit. Contributors never write, and guests only in a stage without
    another holder. All members must choose the same writers, so the choice depends on the decision, and not on
    `has_store`.
    """
    guests = set(context.decision.tickets.values())
    members = map(context.view.member, sorted(set(holders) - context.decision.contributors))
    stages = {member.peer_id: member.stage for member in members if member is not None}
    stages = context.custody.checkpoint_writers(stages)
    served_by_others = {stage for peer, stage in stages.items() if peer not in guests}
    return {peer: stage for peer, stage in stages.items() if peer not in guests or stage not in served_by_others}


def without_store(context: StepContext, stages: Mapping[str, int]) -> dict[int, list[str]]:
    """Return stage -> its participants, for the stages in which none of them has a store. `stages`: peer -> stage."""
    saved: set[int] = set()
    for peer, stage in stages.items():
        if stage not in saved and has_store(context, peer):
            saved.add(stage)
    unsaved = sorted(set(stages.values()) - saved)
    return {stage: [peer for peer in stages if stages[peer] == stage] for stage in unsaved}


def is_last_with_store(context: StepContext, peer: str) -> bool:
    """Whether no checkpoint could be written if this member left its stage."""
    member = context.view.member(peer)
    replicas = context.view.replicas(member.stage) if member is not None else ()
    return [replica.peer_id for replica in replicas if has_store(context, replica.peer_id)] == [peer]
