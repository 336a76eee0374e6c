"""What decisions say about checkpoints: who can use the store, which manifests count, and which step is the best.

A guest, which has come with a ticket, usually cannot use the store unless that is sealed, and neither can a site
without `checkpoint.url`. Each participant says which it is when a link forms; in a large mesh, by `StoreAccess`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.decision import MAX_MANIFESTS, Decision, NamedManifest
from actors.steps.shared.setup import is_due, planned_length
from actors.steps.shared.step_state import StepContext
from checkpoint.format.best_step import MAX_LOSS, BestStep


def is_guest(context: StepContext, peer: str) -> bool:
    """Whether a participant has come with a ticket."""
    return peer in context.peers.tickets or peer in context.decision.tickets.values()


def has_store(context: StepContext, peer: str) -> bool:
    """Whether a participant can use the store. Until it has said so, it is like this one; a guest only if sealed."""
    own = context.setup.checkpoint_interval > 0
    if peer == context.me.peer_id:
        return own
    if not context.trust.may_use_store(peer):
        return False
    said = context.peers.stores.get(peer)
    return own and (context.setup.checkpoint.is_sealed or not is_guest(context, peer)) if said is None else said


def others_have_store(context: StepContext) -> bool:
    """Whether this participant has no store, but a member that it can reach has."""
    members = (member.peer_id for member in context.view.members if member.peer_id in context.peers.reachable)
    return not has_store(context, context.me.peer_id) and any(has_store(context, peer) for peer in members)


def is_step_saved(context: StepContext) -> bool:
    """Whether the step under way can begin without any member's state: from a checkpoint, or as the run began."""
    return context.step <= max(context.setup.first_commit, context.saved.newest_checkpoint[1])


def writers(context: StepContext, holders: Iterable[str]) -> dict[str, int]:
    """Return the holders of a commit that get a part of its checkpoint, in order -> stage.

    Guests get one only in a stage that nobody else holds. All members must find the same, so only the decision counts.
    """
    guests = set(context.decision.tickets.values())
    members = map(context.view.member, sorted(set(holders) - context.decision.contributors))
    stages = {member.peer_id: member.stage for member in members if member is not None}
    stages = context.custody.checkpoint_writers(stages)
    hosted = {stage for peer, stage in stages.items() if peer not in guests}
    return {peer: stage for peer, stage in stages.items() if peer not in guests or stage not in hosted}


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
    return [one.peer_id for one in replicas if has_store(context, one.peer_id)] == [peer]


# The manifests that the decisions of a sealed run name by their hashes. Pure functions.
#
# Guests can write to a sealed store, so what is in it proves nothing. A run returns only to a named manifest.


HASH_BYTES = 32


def known_manifests(context: StepContext) -> dict[tuple[int, int], bytes]:
    """Return (timeline, commit) -> hash: what the newest decision names, and what members have announced or keep."""
    named = {(timeline, commit): one for timeline, commit, one in context.decision.manifests}
    known = context.saved.older_manifests | context.saved.manifests | named
    return {place: known[place] for place in sorted(known) if context.may_exist(place)}


def manifests_to_name(context: StepContext, last_commit: int | None = None) -> tuple[NamedManifest, ...]:
    """Return the manifests that the next decision names.

    If it rolls back, `last_commit` is the commit to which it returns.
    """
    named = [(*place, one) for place, one in known_manifests(context).items()]
    return tuple(one for one in named if last_commit is None or one[1] <= last_commit)[-MAX_MANIFESTS:]


def note_manifest(context: StepContext, place: tuple[int, int], manifest: bytes) -> None:
    """Remember the hash of a checkpoint that a member has completed."""
    if manifest:
        newest = sorted(({place: manifest} | known_manifests(context)).items())[-MAX_MANIFESTS:]
        context.saved.manifests = dict(newest)


def manifests_error(before: Decision, after: Decision) -> str:
    """Why a decision with these manifests must not be accepted; empty if it may be."""
    if after.manifests == before.manifests:
        return ""
    named = {(timeline, commit): one for timeline, commit, one in after.manifests}
    if not len(named) == len(after.manifests) <= MAX_MANIFESTS or any(len(one) != HASH_BYTES for one in named.values()):
        return "its manifests are malformed"
    changed = any(named.get((timeline, commit), one) != one for timeline, commit, one in before.manifests)
    return "it names another manifest for a checkpoint" if changed else ""


# The rules for keeping the best checkpoint and for stopping early. Pure functions.
#
# Every commit that is validated gets a checkpoint, because its loss is known only when the next step is nearly done.
# The decision of that step carries the result on, so all members keep the same checkpoint and stop at the same step.


def may_become_best(context: StepContext, step: int) -> bool:
    """Whether a step validates the commit before it, in a run that keeps its best checkpoint."""
    setup = context.setup
    if not setup.train.tracks_best or setup.codec_steps.prepares(step):
        return False
    return is_due(
        setup.train.validate_every, setup.codec_steps.updates_before(step), planned_length(setup, step, saves=True)
    )


def beats_kept(context: StepContext, loss: float | None) -> bool:
    """Whether a checkpoint with this validation loss would be the best one."""
    if loss is None or not abs(loss) <= MAX_LOSS or not context.setup.train.tracks_best:
        return False
    best = context.best
    return best is None or best.checkpoint is None or loss < best.kept_loss


def best_after(context: StepContext, loss: float | None, next_commit: int, *, is_saved: bool) -> BestStep | None:
    """Return what the decision of the step under way records.

    Args:
        context: of a member that knows the decision before.
        loss: the validation loss of the newest commit, or None if the step has not validated it.
        next_commit: the commit that the step leads to.
        is_saved: whether the run has written a checkpoint of the newest commit.
    """
    setup = context.setup
    commit = context.step
    best = context.best
    if loss is None or not setup.train.tracks_best:
        return best
    if abs(loss) <= MAX_LOSS and (best is None or loss < best.loss):
        best = replace(best, commit=commit, loss=loss) if best else BestStep(commit, loss)
    if best is None:
        return None
    is_resumed = commit == setup.first_commit and setup.resumed_timeline >= 0
    if beats_kept(context, loss) and (is_saved or is_resumed):
        timeline = setup.resumed_timeline if is_resumed else context.timeline_of(commit)
        best = replace(best, kept_timeline=timeline, kept_commit=commit, kept_loss=loss)
    # Steps are counted instead of validations, so that those which a rollback or a resume repeats count once.
    waited = setup.codec_steps.updates_before(commit) - setup.codec_steps.updates_before(best.commit)
    if 0 < setup.train.patience * setup.train.validate_every <= waited and next_commit < context.last_step:
        best = replace(best, last_commit=next_commit)
    return best


def best_of_record(context: StepContext, record: CommitRecord, next_commit: int, *, is_saved: bool) -> BestStep | None:
    """Return `best_after` for a step with this record. It also ends the run if the record has its lesson as learned."""
    best = best_after(context, record.validation_loss, next_commit, is_saved=is_saved)
    setup = context.setup
    has_trained = setup.codec_steps.updates_before(context.step) > setup.optimizer.schedule_start
    if has_trained and next_commit < context.last_step and setup.train.is_learned(record.set_losses):
        return replace(best or BestStep(context.step, max(0.0, record.set_losses[0])), last_commit=next_commit)
    return best


def best_after_rollback(best: BestStep | None, commit: int) -> BestStep | None:
    """Return what a rollback to a commit records. The best checkpoint stays, even if its timeline is given up."""
    return replace(best, last_commit=0) if best is not None and commit < best.last_commit else best


def best_in_manifest(context: StepContext, commit: int) -> BestStep | None:
    """Return what the manifest of a commit records. It includes the commit's own validation, if that is known."""
    step_id, loss = context.saved.validated
    if (step_id, commit) == (context.step_id, context.step):
        return best_after(context, loss, context.last_step, is_saved=True)
    return context.best


def best_error(context: StepContext, decision: Decision) -> str:
    """Return why a proposal must not be accepted, or nothing. Whether a checkpoint exists is the leader's word."""
    allowed = [best_after_rollback(context.decision.best, decision.step)]
    if decision.record is not None:
        allowed = [best_of_record(context, decision.record, decision.step, is_saved=one) for one in (False, True)]
    return "" if decision.best in allowed else "its best step does not follow from the validations"
