"""How soon an open run reaches its loss, beside the lab alone."""

from __future__ import annotations

from dataclasses import dataclass, replace

from orchestrator.planning.break_even import paying_homes, paying_uplink
from orchestrator.planning.figures import DAY_S
from orchestrator.planning.improvements import Improvement, improvements
from orchestrator.planning.lab_alone import LabAlone, lab_alone
from orchestrator.planning.lab_needs import ContributorNeeds, LabNeeds, contributor_needs, lab_needs
from orchestrator.planning.progress import Notify, silent
from orchestrator.planning.run_plan import RunPlan
from orchestrator.planning.worth import scaling_law
from orchestrator.planning.worth.prices import BEST, WORST, Thinning
from orchestrator.planning.worth.reached_loss import priced
from sharding.plan.presets import parameter_count


@dataclass(frozen=True)
class DaysToLoss:
    """The days of an open run, with churn. Those of the lab alone, over each of them, are the gain and its range."""

    measured: float
    """The days that the run takes."""
    published: float
    """The same, scaled by what the run is worth to the lab if local steps cost what is published for large models."""
    lasting_gap: float
    """The same with the worst evidence."""


@dataclass(frozen=True)
class LabOutlook:
    """The first lines of a plan that has a lab."""

    days: DaysToLoss
    alone: LabAlone | None
    """None if the model does not fit the lab's machines."""
    gain: float | None
    """The days of the lab alone, over those of the open run."""
    lab: LabNeeds
    contributor: ContributorNeeds | None
    improvements: list[Improvement]
    gain_low: float | None = None
    gain_high: float | None = None
    paying_up_mbps: float | None = None
    """If the gain is below 1: the contributors' uplink from which it would be above, if there is one."""
    paying_homes: int | None = None
    """If the gain is above 1: the number of such contributors from which it is."""


def lab_outlook(plan: RunPlan, notify: Notify = silent) -> LabOutlook | None:
    """Return the answer to a lab; None unless the run is open and has one. It searches further layouts for seconds."""
    if plan.best.lab_traffic is None:
        return None
    days = days_to_loss(plan)
    notify("Planning the lab alone")
    alone = lab_alone(plan)
    notify("Looking for what would help most")
    outlook = LabOutlook(days, alone, None, lab_needs(plan), contributor_needs(plan), improvements(plan))
    if alone is None:
        return outlook
    notify("Looking for the point from which contributors pay")
    return replace(
        outlook,
        gain=alone.days / days.measured,
        gain_low=alone.days / days.lasting_gap,
        gain_high=alone.days / days.published,
        paying_up_mbps=paying_uplink(plan, alone) if alone.days < days.measured else None,
        paying_homes=paying_homes(plan, alone) if alone.days > days.measured and outlook.contributor else None,
    )


def days_to_loss(plan: RunPlan) -> DaysToLoss:
    """Return the days of the best layout. For a pretrained model, no cost in loss is known, so they are all equal."""
    days = plan.seconds_with_churn / DAY_S
    if plan.chosen.model.is_pretrained:
        return DaysToLoss(days, days, days)
    own = priced(plan.chosen).prices
    best = replace(BEST, thinning=own.thinning, custom_boundary=own.custom_boundary)
    thinning = Thinning(*map(max, own.thinning, WORST.thinning))
    worst = replace(own, thinning=thinning, counts_shape=WORST.counts_shape, lasting_power=WORST.lasting_power)
    largest = parameter_count(plan.costs.model)
    work = [scaling_law.least_work(plan.loss(prices), largest) for prices in (own, best, worst)]
    return DaysToLoss(days, days * work[0] / max(work), days * work[0] / min(work))
