"""Keeps the recent losses, against which a spike is recognised, through new leaders, rollbacks and resumes.

Each commit's decision carries them, so whoever leads next has them. A manifest has those before its commit, and the
launcher passes them to the run that resumes it.
"""

from __future__ import annotations

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.shared.spikes import KEPT, LossHistory
from actors.steps.shared.step_state import StepContext
from sharding.plan.steering import MIX

_EARLIER_SAVES = 3
"""The losses before this many recent snapshots, and as many checkpoints, are kept, since a rollback may return there. A
run keeps this many of each by default.
"""


def losses_before(context: StepContext, commit: int) -> LossHistory:
    """Return the known losses that led to a commit, since the data mix last changed: other text has another loss."""
    decision = context.decision
    resumed = context.setup.checkpoint.resumed_losses
    # Begin with the losses of the run that this one resumes. Add those of the newest decision or, if it carries none,
    # those that this process has seen. Then drop all before the last change of the mix.
    known = LossHistory(dict(enumerate(resumed, context.setup.first_commit - len(resumed))))
    carried = LossHistory.unpacked(decision.losses) if decision.losses else context.losses
    for step, loss in carried.between(0, commit).items():
        known.add(step, loss)
    if not decision.losses and decision.record is not None:  # this process may have begun with that decision
        _add(known, decision.record)
    first = max(
        (change.step for change in decision.changes if change.step <= commit and MIX in change.values), default=0
    )
    return LossHistory(known.between(first, commit))


def spike_in(context: StepContext, record: CommitRecord | None) -> tuple[float, float] | None:
    """Return (the round's loss, the usual loss) if the run watches for spikes and the round is one; else None."""
    if record is None or record.loss is None or not context.setup.train.max_spike_rollbacks:
        return None
    losses = record.local_steps.losses if record.local_steps else [record.loss]
    return losses_before(context, record.step).spike(losses, fine_tuning=bool(context.setup.model.pretrained_hash))


def losses_after(context: StepContext, record: CommitRecord) -> bytes:
    """Return `Decision.losses` for the commit of the step under way."""
    if not context.setup.train.max_spike_rollbacks:
        return b""
    history = losses_before(context, context.step)
    remember(context, history, record)
    return history.packed()


def remember(context: StepContext, history: LossHistory, record: CommitRecord) -> None:
    """Add the losses of a commit to a history, and drop those that no rollback will need."""
    _add(history, record)
    setup = context.setup
    commits = [context.saved.newest_checkpoint[1], context.saved.assigned[1]]
    for interval in filter(None, (setup.train.local_snapshot_interval, setup.checkpoint_interval)):
        commits += [(record.commit // interval - back) * interval for back in range(_EARLIER_SAVES)]
    history.keep(record.commit, commits)


def losses_in_manifest(context: StepContext, commit: int) -> list[float]:
    """Return the losses of the last steps before a commit, for a run that resumes from its checkpoint."""
    return list(losses_before(context, commit).between(0, commit).values())[-KEPT:]


def _add(history: LossHistory, record: CommitRecord) -> None:
    if record.loss is not None:
        history.add_round(record.step, record.local_steps.losses if record.local_steps else [record.loss])
