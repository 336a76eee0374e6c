"""The first part of an engine's construction: it chooses the device and forms the local process groups."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Literal

import torch
import torch.distributed as dist

from sharding.accelerators import accelerator
from sharding.devices import Device
from sharding.engine.device_choice import choose_device, prepare_device
from sharding.engine.process_group import import_deepspeed, join_group, keep_compiler_off
from sharding.engine.single_rank import needs_deepspeed
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.measurement.device import peak_flops
from sharding.parallel.local_ranks import (
    LocalRanks,
    form_groups,
    shares_by_speed,
)
from sharding.plan.holders import holds_lean


@dataclass(frozen=True)
class Placement:
    """Where a shard computes, and with which other ranks."""

    device: str
    computes_on: Device
    """The device's name, and the type that it computes with."""
    ranks: LocalRanks
    local: LocalConfig
    """The section `local`, as it applies to this shard."""
    is_dormant: bool
    """Whether the shard only applies the averages of others, so that it needs neither ZeRO nor offload."""
    compiles_blocks: bool
    """Whether each block is compiled as a whole."""
    deepspeed: Any
    """The module `deepspeed`, or None if the shard does not need it."""

    @property
    def compute_type(self) -> Literal["fp32", "bf16"]:
        """The type of the passes: fp32 or bf16."""
        return self.computes_on.compute_type

    @property
    def exact_device(self) -> str:
        """The device that computes what must have the same bits on all replicas."""
        return self.device if accelerator(self.device).updates_exactly else "cpu"

    @property
    def starts_on_host(self) -> bool:
        """Whether ZeRO 3 offloads the parameters, so that the stage must never be on the GPU as a whole."""
        return self.local.zero_stage == 3 and self.local.offload != "none" and self.device != "cpu"

    def as_computed(self, spec: EngineSpec) -> EngineSpec:
        """Return the settings with the type and the tensor parallel shares that the devices have got."""
        shares = list(self.ranks.tensor.weights)
        return replace(spec, local=replace(spec.local, dtype=self.compute_type, tensor_shares=shares))


def place_shard(spec: EngineSpec) -> Placement:
    """Choose the device, and form the local process groups. A collective call."""
    local = spec.local.for_device()
    device = choose_device(local.device)
    torch.set_num_threads(local.threads)
    compiles_blocks = local.compile is True and not has_kernels(spec)
    if not compiles_blocks:
        keep_compiler_off()
    deepspeed = import_deepspeed(device, compiles=compiles_blocks) if needs_deepspeed(local) else None
    join_group(spec.rank, local.world_size, spec.rendezvous, device, spans_nodes=spec.spans_nodes)
    computes_on = prepare_device(device, local, spec.model.dtype, spec.model)
    ranks = form_groups(spec.rank, replace(local, tensor_shares=list(_tensor_weights(spec, device))))
    is_dormant = spec.rarely_steps and device == "cpu" and holds_lean(spec, computes_on.compute_type)
    if is_dormant:
        local = replace(local, zero_stage=0, offload="none")
    return Placement(device, computes_on, ranks, local, is_dormant, compiles_blocks, deepspeed)


def has_kernels(spec: EngineSpec) -> bool:
    """Whether the blocks have `Kernels`. Only the built-in ones do; others share those of the loss and the update."""
    return not (spec.model.generic or spec.model.block)


def _tensor_weights(spec: EngineSpec, device: str) -> tuple[float, ...]:
    """Return the share of each tensor parallel rank: as configured, or by the measured speed of dissimilar GPUs."""
    local = spec.local
    if local.tensor_parallel == 1 or local.tensor_shares or device == "cpu":
        return local.tensor_weights
    speeds = torch.zeros(local.world_size, device=device)
    speeds[spec.rank] = peak_flops(device, torch.bfloat16)
    dist.all_reduce(speeds)
    return shares_by_speed(speeds.tolist(), local.tensor_parallel)
