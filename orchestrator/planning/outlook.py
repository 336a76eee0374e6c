"""How soon an open run reaches its loss, beside the lab alone."""

from __future__ import annotations

from dataclasses import dataclass

from orchestrator.planning.figures import DAY_S
from orchestrator.planning.improvements import Improvement, improvements
from orchestrator.planning.lab_alone import LabAlone, lab_alone
from orchestrator.planning.lab_needs import ContributorNeeds, LabNeeds, contributor_needs, lab_needs
from orchestrator.planning.layouts.large_models import half_tokens_excess, published_averaging_factor
from orchestrator.planning.layouts.loss_table import averaging_factor, codec_excess, codec_factor, tokens_for
from orchestrator.planning.run_plan import RunPlan
from sharding.plan.presets import parameter_count


@dataclass(frozen=True)
class DaysToLoss:
    """The days until the loss that the run's tokens give with exact training. All count churn."""

    measured: float
    """The figure with the costs of this project's small studies."""
    published: float
    """The figure with the published cost of local steps for large models. Nobody has published one for the codec."""
    lasting_gap: float
    """The same if the codec's excess of loss is as large at the end of a long run, where tokens gain little."""


@dataclass(frozen=True)
class LabOutlook:
    """The first lines of a plan that has a lab."""

    days: DaysToLoss
    alone: LabAlone | None
    """None if the model does not fit the lab's machines."""
    gain: float | None
    """The days of the lab alone, over the measured ones of the open run. A subspace never reaches that loss."""
    lab: LabNeeds
    contributor: ContributorNeeds | None
    improvements: list[Improvement]


def lab_outlook(plan: RunPlan) -> LabOutlook | None:
    """Return the answer to a lab; None unless the run is open and has one. It searches further layouts for seconds."""
    if plan.best.lab_traffic is None:
        return None
    days = days_to_loss(plan)
    alone = lab_alone(plan)
    gain = None if alone is None or plan.chosen.model.subspace else alone.days / days.measured
    return LabOutlook(days, alone, gain, lab_needs(plan), contributor_needs(plan), improvements(plan))


def days_to_loss(plan: RunPlan) -> DaysToLoss:
    """Return the days of the best layout. For a pretrained model, no cost in loss is known, so they are all equal."""
    best = plan.best
    config = plan.chosen
    measured = plan.seconds_to_loss(best) / DAY_S
    if config.model.is_pretrained:
        return DaysToLoss(measured, measured, measured)
    averaging = averaging_factor(config, max(map(len, best.layout.groups)))
    published = measured / averaging * published_averaging_factor(averaging)
    at_the_end = half_tokens_excess(parameter_count(plan.costs.model), plan.tokens)
    lasting = tokens_for(codec_excess(config, best.layout.stages), at_the_end)
    return DaysToLoss(measured, published, published / codec_factor(config, best.layout.stages) * lasting)
