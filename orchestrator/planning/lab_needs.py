"""What the best layout of an open run asks of the lab, and of a contributor."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from actors.open_run.holder import holder_settings
from actors.transport.emulation.shaping import OVERHEAD
from orchestrator.planning.disk_use import founder_disk, home_disk, state_bytes
from orchestrator.planning.figures import participant_figures
from orchestrator.planning.founders import founders_of
from orchestrator.planning.layouts.open_forecasts import OpenForecasts
from orchestrator.planning.layouts.placement import stages_of
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.run_plan import RunPlan
from sharding.plan.partition import StageSpec

GIB = 2**30
MBPS = OVERHEAD * 8e-6
"""The Mbit/s on the wire for each byte of tensors per second."""


@dataclass(frozen=True)
class LabNeeds:
    """The lab's part. Memory is that of the machine that needs most."""

    machines: int
    """The number of machines that compute."""
    card_memory_gib: float
    """0 if they compute without GPUs."""
    main_memory_gib: float
    holders: int
    holder_memory_gib: float
    up_mbps: float
    """The uplink that activations and gradients take while microbatches pass."""
    averaging_up_mbps: float
    """The uplink that the lab's share of the averages takes while the stages average."""
    holder_cores: int = 0
    """Those of all holders together."""
    disk_gb: float = 0.0
    disk_gb_per_day: float = 0.0
    """The room and the writes of a founder."""
    down_mbps: float = 0.0
    averaging_down_mbps: float = 0.0
    """What `up_mbps` and `averaging_up_mbps` are for the uplink."""


@dataclass(frozen=True)
class ContributorNeeds:
    """A contributor's part. Each figure is that of the one that needs most."""

    machines: int
    """The number of contributors that the layout uses."""
    card_memory_gib: float
    main_memory_gib: float
    disk_gb: float
    """The room for snapshots, and for a state that it fetches or provides."""
    state_gb: float
    """The download with which it begins."""
    gb_up_per_day: float
    gb_down_per_day: float
    disk_gb_per_day: float = 0.0
    """What it writes."""


def lab_needs(plan: RunPlan) -> LabNeeds:
    """Return the lab's part of a plan that has a lab."""
    best = plan.best
    traffic = best.lab_traffic
    founders = founders_of(plan)
    assert traffic is not None and founders is not None
    stages = stages_of(best.layout.layers)
    # The lab's machines begin in all stages, and return to one whose contributors have left.
    own = [plan.participants[number] for number in best.members if plan.participants[number].lab]
    card, main = _memory_gib(plan, [(stage, machine) for stage in stages for machine in own])
    disks = [founder_disk(plan, stage) for stage in stages]
    return LabNeeds(
        holder_cores=founders.holders * holder_settings(plan.chosen.local, "", 0, -1).threads,
        disk_gb=max(disk.room for disk in disks) / 1e9,
        disk_gb_per_day=max(disk.daily_writes for disk in disks) / 1e9,
        machines=len(own),
        card_memory_gib=card,
        main_memory_gib=main,
        holders=founders.holders,
        holder_memory_gib=founders.holder_memory_gib,
        up_mbps=MBPS * traffic.sent / best.forecast.pipeline.seconds,
        averaging_up_mbps=MBPS * traffic.averaged / best.forecast.averaging_s if traffic.averaged else 0.0,
        down_mbps=MBPS * traffic.received / best.forecast.pipeline.seconds,
        averaging_down_mbps=MBPS * traffic.averaged_in / best.forecast.averaging_s if traffic.averaged_in else 0.0,
    )


def contributor_needs(plan: RunPlan) -> ContributorNeeds | None:
    """Return a contributor's part of a plan that has a lab; None if its best layout has no contributor."""
    best = plan.best
    stages = stages_of(best.layout.layers)
    members = zip(participant_figures(best, plan), best.members, strict=True)
    used = [(figures, plan.participants[number]) for figures, number in members if not plan.participants[number].lab]
    if not used:
        return None
    card, main = _memory_gib(plan, [(stages[figures.stage], machine) for figures, machine in used])
    state = max(state_bytes(plan, stages[stage]) for stage in {figures.stage for figures, _ in used})
    disks = [home_disk(plan, stages[stage]) for stage in {figures.stage for figures, _ in used}]
    return ContributorNeeds(
        machines=len(used),
        card_memory_gib=card,
        main_memory_gib=main,
        disk_gb=max(disk.room for disk in disks) / 1e9,
        disk_gb_per_day=max(disk.daily_writes for disk in disks) / 1e9,
        state_gb=state / 1e9,
        gb_up_per_day=max(figures.gb_up_per_day for figures, _ in used),
        gb_down_per_day=max(figures.gb_down_per_day for figures, _ in used),
    )


def _memory_gib(plan: RunPlan, places: Sequence[tuple[StageSpec, PlannedParticipant]]) -> tuple[float, float]:
    """Return the most that any of these machines needs for its stage, on its cards and in main memory."""
    forecasts = OpenForecasts(plan.chosen, plan.participants)
    train = plan.best.layout.applied_to(plan.chosen.train)
    kinds = {(stage, one.on_gpu, one.has_bf16, one.box and one.hardware): (stage, one) for stage, one in places}
    card = 0
    main = 0
    for stage, machine in kinds.values():
        estimate = forecasts.member_memory(stage, train, machine)
        shards = forecasts.degrees(stage, train, machine).cards if machine.lab or machine.box else 1
        card = max(card, shards * estimate.gpu.total)
        main = max(main, shards * estimate.machine.total)
    return card / GIB, main / GIB
