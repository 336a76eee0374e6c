"""What a run with local steps says at its start, if checkpoints or validations do not fit its rounds."""

from __future__ import annotations

import math

from actors.steps.core.round_bounds import RARE_ROUNDS, equal_length
from actors.steps.core.setup import StepSections
from orchestrator.config.run_config import RunConfig

MIN_LENGTH = 0.9
"""Rounds that keep this share of the interval are not worth a word."""


def round_notes(config: RunConfig) -> list[str]:
    """Return a sentence for each setting that shortens rounds, or does not happen just when it says."""
    interval = config.averaging.interval
    every = config.train.validate_every
    notes = []
    if interval == 1:
        return [_without_rounds(config)] if config.averaging.flowing else []
    if config.averaging.flowing and not StepSections(**StepSections.taken_from(config)).has_flowing_rounds:
        notes.append(
            "averaging.flowing has no effect, so rounds wait for their slowest member: it needs the last stage in "
            "layout.reserved_stages, consensus.liars=0, and no preference pairs."
        )
    ends = {"train.validate_every": every} if every >= RARE_ROUNDS * interval else {}
    ends["checkpoint.interval"] = config.checkpoint.interval
    growth = config.averaging.growth
    longest = min(interval, 1 + int(growth * (config.train.steps - 1))) if growth else interval
    if longest < interval:
        notes.append(
            f"Rounds of local steps begin with 1 step, and in this run none has more than {longest}: with "
            f"averaging.growth={growth:g} they would reach averaging.interval={interval} only after "
            f"{math.ceil((interval - 1) / growth):,} steps."
        )
    for name, steps in ends.items():
        if steps < config.train.steps and (length := equal_length(steps, interval)) < MIN_LENGTH * longest:
            notes.append(
                f"{name}={steps} shortens the rounds of averaging.interval={interval} to {length} steps, so replicas "
                f"average more often. With {name}={-(-steps // interval) * interval} they do not."
            )
    if 0 < every < min(RARE_ROUNDS * interval, config.train.steps) and every % interval:
        notes.append(
            f"With averaging.interval={interval}, a validation runs at the beginning of the round in which "
            f"train.validate_every={every} makes it due."
        )
    return notes


def _without_rounds(config: RunConfig) -> str:
    holders = ", and holders compute the optimizer's step on their CPUs" if config.layout.has_holders else ""
    return (
        "With averaging.interval=1, every step waits for the slowest member"
        f"{holders}. Flowing rounds need averaging.interval=2 or more."
    )
