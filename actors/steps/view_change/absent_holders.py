"""How long a run waits for the holders of a stage. Pure functions.

A holder that reboots brings its stage back from its disk. Waiting for as long as a rollback would cost is never more
than twice as dear as the better choice, as in the ski rental problem.
"""

from __future__ import annotations

from actors.steps.core.step_state import StepContext

ABSENCE_TIMEOUTS = 15.0
"""The minimum timeouts that a server needs to reboot. After a rollback, homes need about as long for their states."""
LOAD_BYTES_PER_S = 50e6
"""A new process builds its stage and loads a snapshot at least at this rate."""


def stage_founders(context: StepContext, stage: int) -> list[str]:
    """Return the founders to which a stage is assigned, also those that are away or on their way."""
    decision = context.decision
    founders = decision.assignments.keys() - decision.contributors
    return sorted(peer for peer in founders if decision.assignments[peer][-1] == stage and not decision.is_barred(peer))


def patience_s(context: StepContext, stage: int) -> float:
    """Return how long to wait for a member that may still hold a lost stage."""
    setup = context.setup
    if not setup.layout.has_holders:
        return setup.min_timeout_s
    back_at = context.times.founders_back_at.get(stage)
    steps = context.step - max(setup.first_commit, context.saved.newest_checkpoint[1])
    seconds = ABSENCE_TIMEOUTS * setup.min_timeout_s + steps * context.times.step_s
    if back_at is None:
        return seconds
    # All are back, and have their time to load what their disks have.
    loaded_at = back_at + setup.min_timeout_s + setup.needs(stage) / LOAD_BYTES_PER_S + setup.replay_s
    return min(seconds + setup.replay_s, loaded_at - context.times.stage_lost_at.get(stage, back_at))
