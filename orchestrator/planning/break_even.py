"""What contributors would need for an open run to beat the lab alone."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import replace
from operator import attrgetter

from orchestrator.config.public import PublicConfig
from orchestrator.planning.figures import DAY_S
from orchestrator.planning.lab_alone import LabAlone, days_alone
from orchestrator.planning.layouts.lab_placement import LabPlacements
from orchestrator.planning.layouts.open_forecasts import OpenForecasts
from orchestrator.planning.layouts.search import find_layouts
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.run_plan import RunPlan
from orchestrator.planning.steps.connections import HomeConnection

UPLINKS_MBPS = (10, 20, 35, 50, 75, 100, 150, 200, 300, 500, 1000)


def paying_uplink(plan: RunPlan, alone: LabAlone) -> float | None:
    """Return the least of `UPLINKS_MBPS` with which the run gains, if no contributor has less; None if none does."""

    def pays(mbps: float) -> bool:
        return _pays(plan, alone, [_with_at_least(machine, mbps) for machine in plan.participants])

    first = bisect_left(UPLINKS_MBPS, True, key=pays)
    return UPLINKS_MBPS[first] if first < len(UPLINKS_MBPS) else None


def paying_homes(plan: RunPlan, alone: LabAlone) -> int:
    """Return how many contributors like those of a plan that gains are needed for any gain, with its stages."""
    lab = [machine for machine in plan.participants if machine.lab]
    used = (plan.participants[number] for number in plan.best.members)
    homes = sorted((machine for machine in used if not machine.lab), key=attrgetter("flops"))
    layout = plan.best.layout
    stages = replace(plan.chosen.layout, stages=layout.stages, layers_per_stage=list(layout.layers))
    stages = replace(stages, replicas=max(1, (len(plan.best.members) - len(homes)) // layout.stages))
    config = replace(plan.chosen, layout=stages, train=layout.applied_to(plan.chosen.train), public=PublicConfig())

    def pays(count: int) -> bool:
        machines = [*lab, *(homes[place * len(homes) // count] for place in range(count))]
        forecasts = OpenForecasts(config, machines)
        placed = LabPlacements(config, forecasts).configured()
        if placed is None:
            return False
        fewer = replace(plan, participants=machines, layouts=[forecasts.forecast(placed)], configured=None)
        return days_alone(plan, alone, fewer.loss()) > fewer.seconds_with_churn / DAY_S

    return 1 + bisect_left(range(1, len(homes)), True, key=pays)


def _with_at_least(machine: PlannedParticipant, mbps: float) -> PlannedParticipant:
    if machine.lab:
        return machine
    rate = HomeConnection.of_mbps(mbps, mbps, 0.0).up
    own = machine.connection
    return replace(machine, connection=replace(own, up=max(rate, own.up), down=max(rate, own.down)))


def _pays(plan: RunPlan, alone: LabAlone, machines: Sequence[PlannedParticipant]) -> bool:
    """The chosen codec and rounds suit the slow links, so those of the config are tried, too."""
    as_given = replace(plan.chosen, codec=plan.config.codec, averaging=plan.config.averaging)
    for config in [plan.chosen] if as_given == plan.chosen else [as_given, plan.chosen]:
        if layouts := find_layouts(config, machines):
            other = replace(plan, participants=machines, chosen=config, layouts=layouts, configured=None)
            if days_alone(plan, alone, other.loss()) > other.seconds_with_churn / DAY_S:
                return True
    return False
