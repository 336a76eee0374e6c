"""How soon an open run reaches its loss, beside the lab alone."""

from __future__ import annotations

from dataclasses import dataclass, replace

from orchestrator.planning.break_even import paying_homes, paying_uplink
from orchestrator.planning.gain import DaysToLoss, Gain, days_to_loss, gain_over_lab
from orchestrator.planning.improvements import Improvement, improvements
from orchestrator.planning.lab_alone import LabAlone, lab_alone
from orchestrator.planning.lab_needs import ContributorNeeds, LabNeeds, contributor_needs, lab_needs
from orchestrator.planning.progress import Notify, silent
from orchestrator.planning.run_plan import RunPlan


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
    factors: Gain | None = None
    """The gain and its range again, with its two factors."""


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
    gain = gain_over_lab(plan, alone)
    return replace(
        outlook,
        gain=gain.figure,
        gain_low=gain.low,
        gain_high=gain.high,
        factors=gain,
        paying_up_mbps=paying_uplink(plan, alone) if alone.days < days.measured else None,
        paying_homes=paying_homes(plan, alone) if alone.days > days.measured and outlook.contributor else None,
    )
