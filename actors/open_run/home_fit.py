"""The settings with which a stranger's machine fits into an open run. Plan, page and door all ask here."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace
from itertools import groupby, product
from typing import Any

from actors.interface.spec import ParticipantSections, stage_bytes
from actors.shards.memory_fit import FreeMemory, Shortage, member_memory, without_bf16
from actors.steps.pipeline.schedules import schedule_of
from sharding.local_config import LocalConfig
from sharding.plan.memory import DRIVER, MemoryEstimate
from sharding.plan.partition import StageSpec, partition

FEWEST_KEPT = 1
OWNERS_SHARE = 0.1
"""This share of the free main memory is left to the machine's owner, if that costs no stage."""
Choice = dict[str, Any]
"""Values of `local`."""


def home_memory(run: ParticipantSections, stage: StageSpec, *, on_gpu: bool = True) -> MemoryEstimate:
    """Return what a home with one device needs at least, without offload. The lab's own `local` does not count."""
    local = LocalConfig(activation_checkpointing=True, kept_microbatches=FEWEST_KEPT)
    if run.local.dtype == "auto":  # only this value is passed on
        local = replace(local, dtype="auto")
    return joined_memory(replace(run, local=local), stage, on_gpu=on_gpu)


def joined_memory(run: ParticipantSections, stage: StageSpec, *, on_gpu: bool) -> MemoryEstimate:
    """Return what each shard checks at its start, with its share of the processes that are started before."""
    needed = member_memory(replace(run, checkpoint=replace(run.checkpoint, url="")), stage, on_gpu=on_gpu)
    imports = needed.machine.imports + DRIVER // run.local.world_size
    return replace(needed, machine=replace(needed.machine, imports=imports))


def open_stages_by_size(run: ParticipantSections) -> list[list[StageSpec]]:
    """Return the open stages in groups of equal size. A machine gets a stage only if no smaller one is too large."""

    def size(stage: StageSpec) -> int:
        return stage_bytes(run.model, stage)

    stages = partition(run.model, run.layout.stages, run.layout.layers_per_stage)
    opened = sorted((stage for stage in stages if stage.index not in run.layout.reserved), key=size)
    return [list(group) for _, group in groupby(opened, size)]


def fitting_choice(run: ParticipantSections, free: FreeMemory, given: Collection[str] = ()) -> Choice | None:
    """Return the fastest settings with which most stages fit; None if no stage does. It leaves `given` names alone."""
    groups = open_stages_by_size(run)
    modest = replace(free, machine=round((1 - OWNERS_SHARE) * free.machine))

    def stages(choice: Choice, memory: FreeMemory) -> int:
        count = 0
        for group in groups:
            if any(_shortages(run, choice, group, memory)):
                break
            count += len(group)
        return count

    def rank(choice: Choice) -> tuple[bool, bool, int, int]:
        count = stages(choice, free)
        has_enough = 2 * count >= sum(map(len, groups))
        return has_enough, has_enough and "offload" not in choice, count, stages(choice, modest)

    if run.local.ignore_memory_estimate or stages({}, modest) == sum(map(len, groups)):
        return {}
    best = max(_choices(run, given, on_gpu=bool(free.gpus)), key=rank)
    return best if stages(best, free) else None


def least_shortages(run: ParticipantSections, free: FreeMemory, given: Collection[str] = ()) -> list[Shortage]:
    """Return what a machine lacks for the smallest stage, with the thriftiest settings that need no offload."""
    *_, thriftiest = _choices(run, {*given, "offload"}, on_gpu=False)
    return list(_shortages(run, thriftiest, open_stages_by_size(run)[0], free))


def _choices(run: ParticipantSections, given: Collection[str], *, on_gpu: bool) -> Iterator[Choice]:
    """Yield the fastest first. Offload to the disk would wear it out, so only an owner chooses that."""
    in_flight = schedule_of(run.train).in_flight(run.layout.stages)
    counts = sorted({max(FEWEST_KEPT, in_flight * eighths // 8) for eighths in range(8)}, reverse=True)
    recomputes: Choice = {"activation_checkpointing": "auto" if on_gpu else True}
    activations = [{}, recomputes, *(recomputes | {"kept_microbatches": count} for count in counts)]
    offloads: list[Choice] = [{}, {"offload": "cpu"}] if on_gpu and run.local.zero_stage else [{}]
    for offload, kept in product(offloads, activations):
        yield {name: value for name, value in (kept | offload).items() if name not in given}


def _shortages(
    run: ParticipantSections, choice: Choice, stages: list[StageSpec], free: FreeMemory
) -> Iterator[Shortage]:
    local = replace(run.local if free.has_bf16 or not free.gpus else without_bf16(run), **choice)
    needs = [joined_memory(replace(run, local=local), stage, on_gpu=bool(free.gpus)) for stage in stages]
    cards = sorted(free.gpus, reverse=True)[: local.full_size_gpus]
    if cards and (needed := max(one.gpu.total for one in needs)) > cards[-1]:
        yield Shortage(needed, cards[-1], "a GPU")
    if (needed := local.world_size * max(one.machine.total for one in needs)) > free.machine:
        yield Shortage(needed, free.machine, "the memory")
