"""What contributors gain a lab. The plan, the benchmark and the manual all take their figure from here."""

from __future__ import annotations

from dataclasses import dataclass, replace

from orchestrator.planning.figures import DAY_S
from orchestrator.planning.lab_alone import LabAlone
from orchestrator.planning.run_plan import RunPlan
from orchestrator.planning.worth import scaling_law
from orchestrator.planning.worth.prices import BEST, WORST, Prices, Thinning
from orchestrator.planning.worth.reached_loss import priced
from sharding.plan.presets import parameter_count


@dataclass(frozen=True)
class Gain:
    """How many times as soon an open run reaches its loss as the lab alone. It is `speed_factor / token_factor`."""

    figure: float
    speed_factor: float
    """Its tokens per second, with churn, over those of the lab alone."""
    token_factor: float
    """Its tokens, over those with which the lab alone reaches the same loss."""
    low: float
    """The figure with the worst compression, if more tokens never make up for local steps."""
    high: float
    """The figure if local steps cost what is published for a large model."""

    def __str__(self) -> str:
        return f"{self.figure:.2f} ({self.low:.2f} to {self.high:.2f})"


def gain_over_lab(plan: RunPlan, alone: LabAlone) -> Gain:
    """Return the gain of a plan's best layout. For a pretrained model, no loss penalty is known, so it has no range."""
    speed_factor = plan.tokens / plan.seconds_with_churn / alone.tokens_per_s
    token_factor = plan.tokens / alone.tokens
    figure = speed_factor / token_factor
    days = days_to_loss(plan)
    return Gain(
        figure,
        speed_factor,
        token_factor,
        low=figure * days.measured / days.lasting_gap,
        high=figure * days.measured / days.published,
    )


@dataclass(frozen=True)
class DaysToLoss:
    """The days of an open run, with churn. The others are scaled by what the run's loss would then cost the lab."""

    measured: float
    """The days that the run takes."""
    published: float
    """The same if local steps cost what is published for a large model."""
    lasting_gap: float
    """The same if more tokens never make up for local steps."""


def days_to_loss(plan: RunPlan) -> DaysToLoss:
    """Return the days of the best layout. For a pretrained model, no loss penalty is known, so they are all equal."""
    days = plan.seconds_with_churn / DAY_S
    if plan.chosen.model.is_pretrained:
        return DaysToLoss(days, days, days)
    largest = parameter_count(plan.costs.model)

    def scaled(prices: Prices) -> float:
        return days * scaling_law.least_work(plan.loss(), largest) / scaling_law.least_work(plan.loss(prices), largest)

    own = priced(plan.chosen).prices
    published = replace(BEST, thinning=own.thinning, custom_boundary=own.custom_boundary)
    worst_thinning = Thinning(*map(max, own.thinning, WORST.thinning, strict=False))
    lasting_gap = replace(own, thinning=worst_thinning, counts_shape=True, lasting_power=WORST.lasting_power)
    return DaysToLoss(days, min(days, scaled(published)), max(days, scaled(lasting_gap)))
