"""What contributing to a run costs a home, by the planner's estimates."""

from __future__ import annotations

import math
from dataclasses import dataclass

from actors.interface.spec import ParticipantSections
from actors.open_run.home_fit import home_memory, open_stages_by_size
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.disk_use import home_disk
from orchestrator.planning.figures import participant_figures
from orchestrator.planning.lab_needs import GIB
from orchestrator.planning.layouts.forecasts import RunLayout
from orchestrator.planning.layouts.open_forecasts import OpenForecasts
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.run_plan import RunPlan
from orchestrator.planning.steps.connections import HomeConnection
from sharding.plan.partition import StageSpec, partition

HOME_UP_MBPS = 20.0
HOME_FLOPS = 100e12
"""Traffic is estimated for such a home, whose card is a fast one, unless the run's minimums are higher."""
HOMES_PER_STAGE = 28
"""The size of a stage that is assumed without `public.max_contributors`. Traffic hardly depends on it."""


@dataclass(frozen=True)
class JoiningCosts:
    """Memory is that of the smallest open stage, which a machine needs at least. The rest is that of the largest."""

    card_gib: float
    memory_gib: float
    """The main memory beside the card's."""
    disk_gb: float
    gb_per_day: float
    """The traffic in each direction."""
    up_mbps: float
    """The uplink for which that is estimated."""
    disk_gb_per_day: float = 0.0
    """What it writes."""


def joining_costs(config: RunConfig) -> JoiningCosts:
    """Return the costs for a home with one card, which takes part all day."""
    layout = config.layout
    train = config.train
    up_mbps = max(HOME_UP_MBPS, config.public.min_up_mbps)
    connection = HomeConnection.of_mbps(up_mbps, 10 * up_mbps, delay_ms=25.0)
    home = PlannedParticipant("home", HOME_FLOPS, connection=connection, on_gpu=True)
    wanted = config.public.max_contributors // (layout.stages - len(layout.reserved)) or HOMES_PER_STAGE
    replicas = max(2, min(wanted, train.num_microbatches // 4))
    forecasts = OpenForecasts(config, [home] * (layout.stages * replicas))
    stages = partition(forecasts.costs.model, layout.stages, layout.layers_per_stage)
    opened = [stage for stage in stages if stage.index not in layout.reserved]

    groups = tuple(tuple(range(stage.index * replicas, (stage.index + 1) * replicas)) for stage in stages)
    blocks = tuple(len(stage.layers) for stage in stages)
    planned = forecasts.forecast(RunLayout(blocks, groups, train.microbatch_size, train.num_microbatches))
    plan = RunPlan(forecasts.costs, forecasts.participants, planned, [planned], [], 0.0, config, config)
    figures = [machine for machine in participant_figures(planned, plan) if machine.stage not in layout.reserved]

    run = ParticipantSections(**ParticipantSections.taken_from(config, model=forecasts.costs.model))
    smallest = [home_memory(run, stage) for stage in open_stages_by_size(run)[0]]
    return JoiningCosts(
        card_gib=math.ceil(max(needed.gpu.total for needed in smallest) / GIB * 1000) / 1000,
        memory_gib=math.ceil(max(needed.machine.total for needed in smallest) / GIB * 1000) / 1000,
        disk_gb_per_day=round(max(home_disk(plan, stage).daily_writes for stage in opened) / 1e9, 3),
        disk_gb=round(max(disk_bytes(plan, stage) for stage in opened) / 1e9, 3),
        gb_per_day=round(max(max(machine.gb_up_per_day, machine.gb_down_per_day) for machine in figures), 1),
        up_mbps=up_mbps,
    )


def disk_bytes(plan: RunPlan, stage: StageSpec) -> int:
    """Return the room for a stage's snapshots, one that is being written, and a state that is fetched or provided."""
    return round(home_disk(plan, stage).room)
