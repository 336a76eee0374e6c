"""What the best layout of an open run asks of the lab, and of a contributor."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from actors.transport.emulation.shaping import OVERHEAD
from checkpoint.states.snapshot_folder import MAX_SNAPSHOTS
from orchestrator.planning.figures import participant_figures
from orchestrator.planning.founders import founders_of
from orchestrator.planning.layouts.open_forecasts import OpenForecasts
from orchestrator.planning.layouts.placement import stages_of
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.run_plan import RunPlan
from sharding.plan.memory import FP32
from sharding.plan.partition import StageSpec, trained_parameters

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
    return LabNeeds(
        machines=len(own),
        card_memory_gib=card,
        main_memory_gib=main,
        holders=founders.holders,
        holder_memory_gib=founders.holder_memory_gib,
        up_mbps=MBPS * traffic.sent / best.forecast.pipeline.seconds,
        averaging_up_mbps=MBPS * traffic.averaged / best.forecast.averaging_s if traffic.averaged else 0.0,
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
    snapshots = MAX_SNAPSHOTS + 1 if plan.chosen.train.local_snapshot_interval else 0  # one more is being written
    return ContributorNeeds(
        machines=len(used),
        card_memory_gib=card,
        main_memory_gib=main,
        disk_gb=(snapshots + 1) * state / 1e9,
        state_gb=state / 1e9,
        gb_up_per_day=max(figures.gb_up_per_day for figures, _ in used),
        gb_down_per_day=max(figures.gb_down_per_day for figures, _ in used),
    )


def state_bytes(plan: RunPlan, stage: StageSpec) -> int:
    """Return about the size of a stage's state: its weights, with the outer momentum or else with two moments."""
    vectors = 2 if plan.chosen.averaging.has_local_steps else 3
    return vectors * FP32 * trained_parameters(plan.costs.model, stage)


def _memory_gib(plan: RunPlan, places: Sequence[tuple[StageSpec, PlannedParticipant]]) -> tuple[float, float]:
    """Return the most that any of these machines needs for its stage, on its cards and in main memory."""
    forecasts = OpenForecasts(plan.chosen, plan.participants)
    train = plan.best.layout.applied_to(plan.chosen.train)
    kinds = {(stage, machine.on_gpu, machine.has_bf16): machine for stage, machine in places}
    estimates = [forecasts.member_memory(stage, train, machine) for (stage, _, _), machine in kinds.items()]
    shards = plan.chosen.local.world_size
    card = max(estimate.gpu.total for estimate in estimates)
    main = max(estimate.machine.total for estimate in estimates)
    return shards * card / GIB, shards * main / GIB
