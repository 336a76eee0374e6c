"""What the founders of an open run must compute themselves, since no contributor gets a reserved stage."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

from actors.interface.spec import ParticipantSections
from actors.open_run.holder import holder_memory, holder_settings
from actors.transport.emulation.shaping import OVERHEAD
from orchestrator.planning.figures import participant_figures
from orchestrator.planning.layouts.lab_placement import link_mbps, peak_tflops
from orchestrator.planning.layouts.open_forecasts import has_flowing_rounds
from orchestrator.planning.layouts.placement import stages_of
from orchestrator.planning.run_plan import RunPlan
from orchestrator.telemetry.format.text import count, flops, layers, share, size
from sharding.plan.partition import StageSpec

MOST_CONTRIBUTORS = 1_000
"""The highest value of `public.max_contributors`."""


@dataclass(frozen=True)
class ReservedStage:
    """What the founders of one reserved stage need to keep up with the planned speed."""

    stage: int
    layers: str
    machines: int
    """The number of machines like the planned ones."""
    memory_gib: float
    """The memory of each machine."""
    tflops: float
    """The speed of all machines together, while microbatches pass."""
    up_mbps: float
    """The uplink of all machines together for activations and gradients. Their averages come on top."""


@dataclass(frozen=True)
class Founders:
    """The machines with which an open run begins."""

    reserved: list[ReservedStage]
    open_stages: int
    """Each of them needs one founder that computes, unless it has holders."""
    machines: int
    """The number of machines that compute, once contributors carry the open stages."""
    replicas: int
    """The `layout.replicas` that starts at least this many machines."""
    holders: int = 0
    """The number of holders of all open stages together. They need no GPU."""
    holder_memory_gib: float = 0.0
    """The main memory of the largest holder."""


def founders_of(plan: RunPlan) -> Founders | None:
    """Return the founders' part of the best layout; None unless the run is open."""
    best = plan.best
    reserved = replace(plan.config.layout, stages=best.layout.stages).reserved
    if not reserved:
        return None
    stages = stages_of(best.layout.layers)
    figures = participant_figures(best, plan)
    pipeline = best.forecast.pipeline
    found = []
    for stage in (stages[number] for number in reserved):
        replicas = best.step.stages[stage.index]
        found.append(
            ReservedStage(
                stage=stage.index,
                layers=layers(stage.first_layer, stage.last_layer, stage.embedding, stage.head),
                machines=len(replicas),
                memory_gib=max(figures[one].memory_gib for one in replicas),
                tflops=best.tokens * plan.costs.of(stage).flops / pipeline.seconds / 1e12,
                up_mbps=sum(pipeline.sent[one] for one in replicas) * OVERHEAD * 8e-6 / pipeline.seconds,
            )
        )
    open_stages = len(stages) - len(reserved)
    holders = open_stages * plan.config.layout.holders
    machines = sum(one.machines for one in found)
    memory = 0
    if holders:
        memory = max(_holder_bytes(plan, stage) for stage in stages if stage.index not in reserved)
    else:
        machines += open_stages
    if best.lab_traffic is not None:
        machines = sum(plan.participants[number].lab is not None for number in best.members)
    return Founders(found, open_stages, machines, math.ceil(machines / len(stages)), holders, memory / 2**30)


def _holder_bytes(plan: RunPlan, stage: StageSpec) -> int:
    """Return the memory that a stage's holder checks at its start."""
    config = plan.chosen
    local = holder_settings(config.local, "", stage.index, -1)
    sections = ParticipantSections.taken_from(
        config,
        model=plan.costs.model,
        local=local,
        layout=replace(config.layout, stages=stage.stages),
        train=plan.best.layout.applied_to(config.train),
        checkpoint=replace(config.checkpoint, url=config.checkpoint.url or "store"),  # it is often named after the plan
    )
    return holder_memory(ParticipantSections(**sections), stage).machine.total * local.world_size


def founder_notes(plan: RunPlan) -> Iterator[str]:
    """Yield the sentences about the founders' machines."""
    if (founders := founders_of(plan)) is None:
        return
    if plan.best.lab_traffic is not None:
        yield from _lab_notes(plan, founders)
        return
    for one in founders.reserved:
        yield (
            f"Founders compute the reserved stage {one.stage} ({one.layers}), with {size(one.memory_gib * 2**30)} of "
            f"memory on each machine. For {count(plan.best.tokens_per_s)} tokens/s that takes {one.machines:,} of "
            f"these machines, or {flops(one.tflops * 1e12)} and {count(one.up_mbps)} Mbit/s of uplink together, "
            "and more for their averages."
        )
    started = founders.replicas * plan.best.layout.stages
    needed = f"Each other stage needs one founder, so the founders need {founders.machines:,} machines."
    if founders.holders:
        needed = (
            f"The other stages need holders, {founders.holders:,} in all, each with up to "
            f"{size(founders.holder_memory_gib * 2**30)} of main memory and no GPU. Beside them, the founders need "
            f"{founders.machines:,} machines."
        )
    yield (
        f"{needed} "
        f"layout.replicas={founders.replicas} starts {started:,}, which move to reserved stages as contributors come."
    )
    if has_flowing_rounds(plan.chosen):
        yield (
            f"Churn leaves {share(plan.best.goodput)} of the speed. With a section `lab` in the participants file, the "
            "plan compares the run with the lab alone, and says what the lab and a home need."
        )


def _lab_notes(plan: RunPlan, founders: Founders) -> Iterator[str]:
    """The first lines of such a plan have said what the lab needs."""
    places = [f"the reserved stage {one.stage} ({one.layers}) has {one.machines:,}" for one in founders.reserved]
    text = (
        f"layout.replicas={founders.replicas} starts {founders.machines:,} of the lab's machines. Once contributors "
        f"have come, {' and '.join(places)}."
    )
    if staying := founders.machines - sum(one.machines for one in founders.reserved):
        text += f" The other {staying:,} stay in open stages."
    yield text
    in_lab = sum(machine.lab is not None for machine in plan.participants)
    if in_lab - founders.machines >= plan.best.layout.stages:
        yield f"The lab's other {in_lab - founders.machines:,} machines would gain nothing."
    elif in_lab > founders.machines:
        yield f"Every stage starts with equally many, which leaves {in_lab - founders.machines:,} of them unused."
    used = len(plan.best.members) - founders.machines
    has_spare = used < len(plan.participants) - in_lab
    if 0 < used <= MOST_CONTRIBUTORS and (has_spare or 0 < plan.config.public.max_contributors < used):
        yield f"With public.max_contributors={used}, further contributors wait until others leave."
    homes = [plan.participants[number] for number in plan.best.members if not plan.participants[number].lab]
    slowest = min(map(link_mbps, homes), default=math.inf)
    if slowest < plan.config.public.min_up_mbps:
        yield f"The run would refuse some of these contributors. It needs public.min_up_mbps={math.floor(slowest)}."
    weakest = min(map(peak_tflops, homes), default=math.inf)
    if weakest < plan.config.public.min_tflops:
        yield f"The run would refuse some of their GPUs. It needs public.min_tflops={math.floor(weakest)}."
