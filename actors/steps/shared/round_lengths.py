"""Where rounds of local steps (DiLoCo) meet checkpoints, validations and snapshots. Pure functions.

Replicas have common weights only between two rounds. A checkpoint always ends a round. A validation does if it is
rare; a frequent one, like a snapshot, moves to the beginning of the round in which it is due.
"""

from __future__ import annotations

import math

from actors.steps.shared.setup import StepSetup
from sharding.plan.rounds import Rounds

RARE_ROUNDS = 2
"""Validations that are at least this many rounds apart end a round, which makes at most half as many rounds more."""


def has_local_steps(setup: StepSetup, step: int) -> bool:
    """Whether a round of local steps begins at a step. Steps that calibrate or close average as without them."""
    return setup.averaging.has_local_steps and step < setup.steps and not setup.codec_steps.prepares(step)


def planned_length(setup: StepSetup, step: int, *, saves: bool) -> int:
    """Return the steps of the round that begins at `step`. `saves`: whether the run writes checkpoints."""
    saved_every = setup.checkpoint_interval or setup.checkpoint.interval
    saved_every = next_period(step, saved_every, setup.checkpoint.evaluated_every)
    return bounded_length(setup.rounds, step, saved_every if saves else 0, setup.train.validate_every)


def next_period(step: int, *periods: int) -> int:
    """Return the period whose next multiple comes first after a step. Periods of 0 are ignored; 0 if all are."""
    return min(filter(None, periods), key=lambda period: period - step % period, default=0)


def bounded_length(rounds: Rounds, step: int, saved_every: int, validate_every: int) -> int:
    """Return the steps of the round that begins at `step`, given how often the run saves and validates (0: never)."""
    longest = rounds.length(step)
    left = [saved_every - step % saved_every] if saved_every else []
    if validate_every >= RARE_ROUNDS * longest:
        left.append(validate_every - rounds.codec_steps.updates_before(step) % validate_every)
    return equal_length(min(left), longest) if left else longest


def equal_length(steps: int, longest: int) -> int:
    """Return the length of the first round, if `steps` are divided equally into as few rounds as possible."""
    return math.ceil(steps / math.ceil(steps / longest))


def is_due(every: int, first: int, length: int) -> bool:
    """Whether one of `length` steps, beginning with `first`, is a multiple of `every`; never if that is 0."""
    # `-first % every` is the distance from `first` to the next multiple of `every`.
    return every > 0 and -first % every < length
