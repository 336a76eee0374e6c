"""The machine of a holder: a spare that keeps the state of an open stage current, usually on a CPU."""

from __future__ import annotations

import dataclasses
import math

from actors.interface.overrides import HOLDERS
from actors.interface.role import Role, spares_disks
from actors.interface.shard_needs import ShardNeeds
from actors.interface.spec import ParticipantSections, ParticipantSpec
from actors.shards.memory_fit import member_memory, stage_memory
from actors.steps.open_run.settings import has_flowing_rounds
from actors.steps.pipeline.schedules import HOLDER_IN_FLIGHT, schedule_of
from actors.steps.recovery.provider import kept_averages
from actors.steps.shared.setup import StepSections
from actors.transport.emulation.config import EmulateConfig
from sharding.local_config import LocalConfig
from sharding.overrides import apply_overrides
from sharding.plan.holders import holds_lean, is_large_stage
from sharding.plan.memory import MemoryEstimate
from sharding.plan.partition import StageSpec, trained_parameters

HOLDER_PATIENCE_S = 60.0
"""A holder's update waits this long for its disk. Nobody needs it until the round's end."""


class HolderRole(Role):
    """A holder needs memory and a disk, and no GPU."""

    names = (HOLDERS,)
    begins_as_spare = True
    is_spread_over_nodes = True  # one node's loss must not take all holders of a stage
    reuses_processes = False  # it may have changed how its process allocates
    rarely_steps = True

    def settings[Section: (EmulateConfig, LocalConfig)](
        self, section: Section, name: str, stage: int, replica: int
    ) -> Section:
        return holder_settings(section, name, stage, replica)

    def needs(
        self, usual: ShardNeeds, run: ParticipantSections, stage: StageSpec, common: LocalConfig, common_gpus: float
    ) -> ShardNeeds:
        """Without a GPU, only its threads and its memory keep too many holders off one node."""
        if usual.gpus:
            return usual
        local = run.local
        memory = 0 if local.ignore_memory_estimate else holder_memory(run, stage).machine.total
        return ShardNeeds(local.world_size, holder_shares(local, common, common_gpus) * usual.cpus, memory=memory)

    def shard_memory(self, spec: ParticipantSpec) -> MemoryEstimate:
        return holder_memory(spec, spec.stage, on_gpu=spec.needs.gpus > 0)

    def returns_freed_memory(self, spec: ParticipantSpec) -> bool:
        """The holder of a large stage computes no passes, and its memory is scarce."""
        return is_large_stage(spec, spec.stage)

    def write_patience_s(self, usual_s: float) -> float:
        return HOLDER_PATIENCE_S


def holder_settings[Section: (EmulateConfig, LocalConfig)](
    section: Section, name: str, stage: int, replica: int
) -> Section:
    """Return a section as it is for a holder, which has one shard on the CPU.

    The common `local` and that of its stage describe machines with GPUs. What they say of devices is left out, and only
    entries for `holders` or for this participant change that.
    """
    own: set[str] = {HOLDERS, name, f"stage-{stage}/{replica}"}
    common = apply_overrides(section, {*own, f"stage-{stage}"})
    if isinstance(section, LocalConfig):
        plain = LocalConfig(
            device="cpu",
            threads=common.threads,
            dtype="fp32",
            activation_checkpointing=common.activation_checkpointing,
            ignore_memory_estimate=common.ignore_memory_estimate,
            overrides=section.overrides,
        )
        return apply_overrides(plain, own)
    return common


def holder_shares(holder: LocalConfig, common: LocalConfig, gpus: float) -> int:
    """Return how many times a usual shard's CPUs a holder reserves for its threads. Beside a GPU, that is one CPU."""
    return max(1, holder.threads // (1 if gpus else common.threads))


def holder_memory(run: ParticipantSections, stage: StageSpec, *, on_gpu: bool = False) -> MemoryEstimate:
    """Return the memory of a holder's shard, which may have to compute a small stage, and keeps the newest averages."""
    layout = dataclasses.replace(run.layout, replicas=max(2, run.layout.holders))
    in_flight = min(HOLDER_IN_FLIGHT, schedule_of(run.train).in_flight(layout.stages))
    train = dataclasses.replace(run.train, local_snapshot_interval=1, max_in_flight=in_flight)
    run = dataclasses.replace(run, layout=layout, train=train)
    steps = StepSections(**StepSections.taken_from(run))
    is_lean = not on_gpu and holds_lean(run, run.local.compute_type(run.model.dtype, has_bf16=False))
    is_spared = has_flowing_rounds(steps)  # a flowing round never waits for a holder to compute a large stage
    if is_lean and is_spared and is_large_stage(run, stage) and not run.shares_shards:
        return stage_memory(run, stage, on_gpu=False, only_holds=True)
    estimate = member_memory(run, stage, on_gpu=on_gpu)
    if spares_disks(run):  # its averages are on the disk
        return estimate
    average = math.ceil(trained_parameters(run.model, stage) * run.averaging.bits / 8)
    kept = kept_averages(average) * average // run.local.world_size
    machine = dataclasses.replace(estimate.machine, averaging=estimate.machine.averaging + kept)
    return MemoryEstimate(machine, estimate.gpu)
