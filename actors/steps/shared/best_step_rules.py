"""The rules for keeping the best checkpoint and for stopping early. Pure functions.

Every commit that is validated gets a checkpoint, because its loss is known only when the next step is nearly done.
The decision of that step carries the result on, so all members keep the same checkpoint and stop at the same step.

A `BestStep` records three things: the commit with the lowest validation loss (`commit`, `loss`), the best commit that
also has a checkpoint (`kept_*`), and the commit at which the run stops early (`last_commit`, or 0). The leader computes
it with `best_of_record`, and each voter repeats that in `best_error`.
"""

from __future__ import annotations

from dataclasses import replace

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.decision import Decision
from actors.steps.shared.round_lengths import is_due, planned_length
from actors.steps.shared.step_state import StepContext
from checkpoint.format.best_step import MAX_LOSS, BestStep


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
    # The commit from which the run has resumed has a checkpoint already, on the earlier run's timeline.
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
    """Return `best_after` for a step with this record.

    A run with `train.objective=teach` also ends here, if the record's losses show that the lesson is learned.
    """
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
        allowed = [
            best_of_record(context, decision.record, decision.step, is_saved=is_saved) for is_saved in (False, True)
        ]
    return "" if decision.best in allowed else "its best step does not follow from the validations"
