"""The rounds of local steps (DiLoCo) that follow from a run config."""

from __future__ import annotations

from collections.abc import Iterator

from actors.steps.shared.round_lengths import bounded_length, next_period
from orchestrator.config.run_config import RunConfig


def undisturbed_rounds(config: RunConfig) -> Iterator[range]:
    """Yield the steps of each round of a run in which none ends early."""
    rounds = config.rounds
    step = 0
    while step < rounds.steps:
        saved_every = next_period(step, config.checkpoint.interval, config.checkpoint.evaluated_every)
        steps = range(step, step + bounded_length(rounds, step, saved_every, config.train.validate_every))
        yield steps
        step = steps.stop
