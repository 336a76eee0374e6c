"""What saving bytes costs a new model: boundaries cost parameters, and local steps cost tokens.

A model's *worth* is the size of the smallest plain model that reaches its loss on the same tokens, over its own size.
It is 1 / (1 + the sum of its boundaries' costs). So if each boundary costs 1, only the last stage counts.
`MEASURED`, `BEST` and `WORST` say where the numbers come from.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, replace
from typing import NamedTuple

from actors.steps.open_run.settings import has_flowing_rounds
from actors.steps.shared.setup import StepSections
from orchestrator.config.run_config import RunConfig
from sharding.codecs.formats import (
    BF16_BITS,
    FULL_WIDTH_RATIO,
    Direction,
    message_format,
)
from sharding.plan.optimizer_traits import traits

FEWEST_BITS = 2 * BF16_BITS / FULL_WIDTH_RATIO
"""The bits of a channel in both directions together, at the highest ratio that sends all channels."""
HALVINGS_PER_BIT = 1.1
"""Each further bit has lowered the cost of a boundary by this power of two."""
WITHOUT_ROTATION = 3.6
"""Rounding has cost this many times as much without `codec.rotate`, and with the usual `codec.predicted_ids`."""

# The further tokens for local steps grow with these powers of the further replicas, and of a round's further steps.
REPLICAS_POWER = 0.9
INTERVAL_POWER = 0.8
PRICED_REPLICAS = 16
PRICED_INTERVAL = 32
WITHOUT_MUON = 1.7
"""Local steps with AdamW have cost this many times the further tokens."""
TWO_BITS = 0.3
"""The further tokens for averages of two bits, times the replicas, whose errors cancel."""
MOST_MEASURED_REPLICAS = 32


class Thinning(NamedTuple):
    """The ways to send less between stages: how much of each a run uses, or what a unit of each costs."""

    rounding: float
    """A unit is one boundary with `FEWEST_BITS` and `codec.rotate`."""
    narrowing: float
    """A unit is one halving of the channels at one boundary."""

    def cost(self, prices: Thinning) -> float:
        """Return the sum over all boundaries."""
        return sum(amount * price for amount, price in zip(self, prices, strict=True))


@dataclass(frozen=True)
class Prices:
    """One reading of the evidence."""

    thinning: Thinning
    local_steps: float
    """The share of further tokens with Muon, `PRICED_REPLICAS` and `PRICED_INTERVAL`."""
    flowing_factor: float = 1.0
    """A further factor on the tokens in flowing rounds. Only a stored trial may have one."""
    rounds_worth: float = 1.0
    """The share of its worth that a model keeps with local steps, besides their cost in tokens."""
    counts_shape: bool = False
    """Whether a narrow model is charged its `narrowness_loss`."""
    is_from_trial: bool = False
    tried: tuple[str, ...] = ()
    """The custom methods that the trial has measured, as settings such as `codec.name=topk`."""
    custom_boundary: float | None = None
    """The cost of one boundary with the custom codec that the trial has measured."""
    flowing_steps: float | None = None
    """What takes the place of `local_steps` in flowing rounds, if those have been measured by themselves."""
    least_interval: int = 1
    """Shorter rounds cost as much as those of this length."""
    lasting_power: float = 0.0
    """If more tokens do not close the gap of local steps, it divides the worth by this power of their token factor."""

    def worth(self, config: RunConfig, stages: int) -> float:
        """Return the worth of a config's model in this many stages."""
        if self.custom_boundary is not None and config.codec.custom_name:
            cost = (stages - 1) * self.custom_boundary
        else:
            cost = thinning_of(config, stages).cost(self.thinning)
        worth = 1 / (1 + cost)
        return worth * self.rounds_worth if config.averaging.has_local_steps else worth

    def local_steps_factor(self, config: RunConfig, replicas: int) -> float:
        """Return how many times as many tokens a config's rounds need as exact averages."""
        flows = has_flowing_rounds(StepSections(**StepSections.taken_from(config)))
        price = self.flowing_steps if flows and self.flowing_steps is not None else self.local_steps
        further = price * local_steps_of(config, replicas, self.least_interval)
        return (1 + further) * two_bit_factor(config, replicas) * (self.flowing_factor if flows else 1.0)


def _price_of(factor: float, replicas: int, interval: int) -> float:
    """Return the `Prices.local_steps` at which these rounds, with Muon, have a token factor."""
    return (factor - 1) / _amount(replicas, interval)


def _amount(replicas: int, interval: int) -> float:
    by_replicas = math.pow((replicas - 1) / (PRICED_REPLICAS - 1), REPLICAS_POWER)
    by_interval = math.pow((interval - 1) / (PRICED_INTERVAL - 1), INTERVAL_POWER)
    return by_replicas * by_interval


MEASURED = Prices(Thinning(0.14, 0.24), local_steps=1.5, flowing_steps=_price_of(1.63, replicas=8, interval=8))
"""From `scripts/bench quality --open`. Rounds that do not flow are priced by `scripts/bench averaging --replicas`."""
BEST = Prices(MEASURED.thinning, local_steps=_price_of(1.2, replicas=8, interval=30), least_interval=30)
"""Local steps cost what is published for 512M parameters at width 1,536 (Belilovsky et al., arXiv 2610.19064)."""
WORST = replace(MEASURED, thinning=Thinning(0.17, 0.33), counts_shape=True, lasting_power=2.2)
"""The worst boundaries that we have measured or found published, and a gap of local steps that never closes."""


def thinning_of(config: RunConfig, stages: int) -> Thinning:
    """Return how thin a new model's boundaries are."""
    model = config.model
    rounding = 0.0
    narrowing = 0.0
    alike = Counter(number if config.codec.overrides else 0 for number in range(stages - 1))
    for number, boundaries in alike.items():
        forward, backward = (message_format(config.codec.at(number), model, way) for way in Direction)
        if forward.basis_channels:
            bits = forward.code_bits(config.train.seq_len) + backward.code_bits(config.train.seq_len)
            amount = boundaries * math.pow(2, HALVINGS_PER_BIT * (FEWEST_BITS - bits))
            rounding += WITHOUT_ROTATION * amount if forward.rounds_by_channel else amount
            narrowing += boundaries * math.log2(model.boundary_width / forward.basis_channels)
        elif any(format_.code_bits(config.train.seq_len) < 8 for format_ in (forward, backward)):
            rounding += boundaries  # not measured: int4 has more bits than `transform`, but no prediction and no basis
    return Thinning(rounding, narrowing)


def local_steps_of(config: RunConfig, replicas: int, least_interval: int = 1) -> float:
    """Return the further tokens for a config's local steps, in units of `Prices.local_steps`."""
    interval = config.averaging.interval
    if config.averaging.has_local_steps:
        interval = max(interval, least_interval)
    return _amount(replicas, interval) * (1.0 if traits(config.optimizer).orthogonalizes else WITHOUT_MUON)


def two_bit_factor(config: RunConfig, replicas: int) -> float:
    """Return how many times the tokens make up for rounded averages. With four bits, they cost nothing."""
    return 1 + TWO_BITS / replicas if config.averaging.bits == 2 and replicas > 1 else 1.0


def extrapolated(config: RunConfig, replicas: int) -> list[str]:
    """Return in which respects local steps lie beyond the measurements."""
    inner = traits(config.optimizer)
    reasons = {
        f"more than {MOST_MEASURED_REPLICAS} replicas": replicas > MOST_MEASURED_REPLICAS,
        f"an interval above {PRICED_INTERVAL}": config.averaging.interval > PRICED_INTERVAL,
        f"optimizer.name={config.optimizer.name}": not inner.is_adaptive,
    }
    return [reason for reason, applies in reasons.items() if applies]
