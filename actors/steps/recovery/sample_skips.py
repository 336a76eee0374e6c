"""Builds the decisions by which a run skips samples: after a loss spike, or when a microbatch is not finite.

The cause of a spike may lie in the updates before it. So the run returns to its last checkpoint, and skips all samples
from there to the end of this round, as PaLM's did (arXiv 2204.02311). Without a checkpoint, it only skips this round's.
"""

from __future__ import annotations

from dataclasses import replace

from actors.run_events.steering import LossSpiked
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.decision import Decision
from actors.steps.recovery.rollback import can_remember, rollback_to
from actors.steps.shared.named_manifests import known_manifests
from actors.steps.shared.remembered_losses import spike_in
from actors.steps.shared.steering_rules import may_skip, samples_until
from actors.steps.shared.step_state import StepContext
from sharding.plan.steering import Change


def after_spike(context: StepContext, record: CommitRecord | None) -> Decision | None:
    """Return the decision that gives up the round with this record; None if it is to be committed."""
    if record is None or (spike := spike_in(context, record)) is None:
        return None
    checkpoint = _last_checkpoint(context)
    commit = context.step if checkpoint is None else checkpoint[1]
    rollback = rollback_to(context, context.view.members, commit, checkpoint)
    if not (may_skip(context) and can_remember(context, rollback)):
        return None
    skip = Change(commit, skipped=samples_until(context, commit, record.commit))
    context.notify(LossSpiked(context.step, *spike))
    return replace(rollback, changes=(*rollback.changes, skip))


def without_bad_microbatch(context: StepContext) -> Decision | None:
    """Return the decision that begins the round again without a microbatch that is not finite; None if it has none."""
    if context.faults.skip is None:
        return None
    again = rollback_to(context, context.view.members, context.step, None)
    again = replace(again, changes=(*again.changes, context.faults.skip))
    if not can_remember(context, again):
        context.fail("the run's decisions have no room for another skip of samples. Resume it from a checkpoint")
        return None
    return again


def _last_checkpoint(context: StepContext) -> tuple[int, int] | None:
    """Return the checkpoint to load; None if there is none, or the replicas hold its commit anyway."""
    setup = context.setup
    place = context.saved.newest_checkpoint
    if not context.may_exist(place) or (setup.checkpoint.is_sealed and place not in known_manifests(context)):
        place = (setup.resumed_timeline, setup.first_commit)
    return place if place[0] >= 0 and place[1] < context.step else None
