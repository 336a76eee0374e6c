"""How many steps the rounds of a run have, as far as its duration depends on them."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from statistics import fmean

from orchestrator.config.rounds import undisturbed_rounds
from orchestrator.config.run_config import RunConfig

SAMPLED, ENDLESS = 100, 10**9
"""So many rounds are looked at, of a run with so many steps."""
MAX_SHORT_ROUNDS = 100_000


def mean_round_steps(config: RunConfig) -> float:
    """Return the steps of a round after the start. Checkpoints and validations can make it less than the interval."""
    if not config.averaging.has_local_steps:
        return 1.0
    grown = replace(config, averaging=replace(config.averaging, growth=0), train=replace(config.train, steps=ENDLESS))
    calibrates = config.codec_steps.calibrates
    rounds = (one for one in undisturbed_rounds(grown) if not calibrates(one.start))
    return fmean(map(len, islice(rounds, SAMPLED)))


def extra_rounds(config: RunConfig, steps: float) -> float:
    """Return how many more rounds a run of so many steps has because its first ones are short."""
    averaging = config.averaging
    if not (averaging.has_local_steps and averaging.growth):
        return 0.0
    start = replace(config, train=replace(config.train, steps=round(min(steps, averaging.interval / averaging.growth))))
    short = list(islice(undisturbed_rounds(start), MAX_SHORT_ROUNDS))
    return max(0.0, len(short) - sum(map(len, short)) / mean_round_steps(config))
