"""The rules by which a decision may change the run's settings (*steer* it), or skip samples. Pure functions.

A leader builds its proposal with `next_changes`, and each voter checks it with `changes_error`.

Only the owner changes settings, and `tessera set` checks the values before it signs. In a club the owner's word counts
for nothing: a voter accepts only the changes that its own copy of the club's log has. A leader skips samples by itself,
as often as `train.max_spike_rollbacks` allows.

A `Change` is of one of three kinds:

- An *order* has new settings, signed by the owner. In a club it may also return the run to a checkpoint.
- After a loss spike, the leader rolls back and skips the samples since then. This change is unsigned.
- A microbatch that is not finite on any machine is skipped within its round (`is_not_finite`).
"""

from __future__ import annotations

from dataclasses import replace

from actors.steps.consensus.change_order import MAX_CHANGES, MAX_SETTINGS_BYTES, ChangeOrder
from actors.steps.consensus.decision import Decision
from actors.steps.shared.step_state import StepContext
from sharding.plan.steering import Change, moved_to


def why_not_steerable(context: StepContext) -> str:
    """Return why nothing can be changed in the step under way; empty if it can."""
    setup = context.setup
    if setup.steering is None or not setup.trains or setup.train.objective != "next-token":
        return "only a run that trains with train.objective=next-token can be steered"
    if context.view.number <= 0 or context.step <= max(setup.codec_steps.calibrating, default=-1):
        return "it has not begun to train yet"
    if context.step >= context.last_step:
        return "it has trained its last step"
    if len(context.decision.changes) >= MAX_CHANGES:
        return f"it has had {MAX_CHANGES} changes. Resume it from a checkpoint"
    return ""


def is_valid(context: StepContext, order: ChangeOrder) -> bool:
    """Whether an order is the next change of this run, and authorized."""
    setup = context.setup
    if why_not_steerable(context) or order.number != owners_changes(context.decision):
        return False
    if len(order.settings.encode()) > MAX_SETTINGS_BYTES:
        return False
    text = order.text(setup.run_id, setup.config_hash)
    return setup.changes.is_authorized(order, is_signed=lambda: context.is_owners(text, order.signature))


def owners_changes(decision: Decision) -> int:
    """Return how many changes the owner has signed."""
    return sum(bool(change.signature) for change in decision.changes)


def may_skip(context: StepContext) -> bool:
    """Whether the run may skip samples once more."""
    skips = sum(bool(change.skipped) and not change.is_not_finite for change in context.decision.changes)
    skips += len(context.setup.checkpoint.skips_before)
    return skips < context.setup.train.max_spike_rollbacks and not why_not_steerable(context)


def may_skip_microbatch(context: StepContext) -> bool:
    """Whether the round under way may leave out another microbatch that is not finite.

    That undoes no step, and a bad document comes again in every pass. So the limit holds for each round.
    """
    skips = sum(change.is_not_finite and change.step == context.step for change in context.decision.changes)
    return skips < context.setup.train.max_spike_rollbacks and not why_not_steerable(context)


def _skips_within_round(context: StepContext, change: Change) -> bool:
    """Whether a change leaves out no more than one step's samples, and those of the round under way."""
    steering = context.setup.steering
    plain = Change(context.step, skipped=change.skipped, sample=change.sample, is_not_finite=True)
    if steering is None or change != plain:
        return False
    steps = range(context.step, context.step + context.setup.rounds.length(context.step))
    most = context.setup.num_microbatches * context.setup.train.microbatch_size
    return 0 < change.skipped <= most and change.sample in map(steering.sample_at, steps)


def next_changes(context: StepContext) -> tuple[Change, ...]:
    """Return the changes for a leader's proposal between two rounds."""
    order = context.change_order
    known = context.decision.changes
    if order is None or not is_valid(context, order) or context.setup.changes.commit_to_return_to(order) is not None:
        return known
    return (*known, Change(context.step, order.settings, order.signature))


def ordered_change(context: StepContext, order: ChangeOrder, step: int) -> Change:
    """Return the change that settles a valid order at a step. It skips samples only at the checkpoint that it names."""
    change = Change(step, order.settings, order.signature)
    steering = context.setup.steering
    if steering is None or context.setup.changes.commit_to_return_to(order) != step:
        return change
    return replace(change, skipped=steering.ordered_skip(change.values))


def changes_at(context: StepContext, commit: int) -> tuple[Change, ...]:
    """Return the decided changes for a run that goes on from a commit, which may be an earlier one."""
    changes = context.decision.changes
    steering = context.setup.steering
    return moved_to(changes, commit) if steering is None else steering.after(changes).rolled_back(commit).changes


def changes_error(context: StepContext, decision: Decision) -> str:
    """Return why a voter refuses the changes of a proposal; empty if it does not."""
    known = changes_at(context, decision.step)
    if decision.changes == known:
        return ""
    if decision.changes[:-1] != known or len(decision.changes) <= len(known):
        return "it rewrites earlier changes of settings"
    new = decision.changes[-1]
    if decision.record is not None or new.step != decision.step or new.moved:
        return "it changes settings, and not between two rounds"
    # Three kinds of change exist: the skip of a non-finite microbatch, a leader's unsigned skip, and a signed order.
    if new.is_not_finite:
        is_allowed = _skips_within_round(context, new) and may_skip_microbatch(context)
        return "" if is_allowed else "it skips samples that it may not"
    if not new.signature:
        is_skip = new == Change(new.step, skipped=new.skipped) and 0 < new.skipped <= most_skipped(context, new.step)
        return "" if is_skip and may_skip(context) else "it skips samples that it may not"
    order = ChangeOrder(owners_changes(context.decision), new.settings, new.signature)
    if is_valid(context, order):
        if new.skipped != ordered_change(context, order, new.step).skipped:
            return "it skips other samples than its order names"
        commit = context.setup.changes.commit_to_return_to(order)
        returns = decision.rollbacks != context.decision.rollbacks and decision.step in (commit, context.step)
        return "" if commit is None or returns else "it does not return to the checkpoint that the trustees have chosen"
    return context.setup.changes.refusal


def most_skipped(context: StepContext, commit: int) -> int:
    """Return the samples from a commit to the end of the longest round that could be under way."""
    return samples_until(context, commit, context.step + context.setup.rounds.length(context.step))


def samples_until(context: StepContext, commit: int, end: int) -> int:
    """Return what a rollback to a commit has to skip, so that it continues with the samples of step `end`."""
    steering = context.setup.steering
    if steering is None:
        return 0
    return steering.sample_at(end) - steering.rolled_back(commit).sample_at(commit)
