"""A shard's optimizer: its master weights and moments, and one step of them.

DeepSpeed partitions that state (ZeRO, Rajbhandari et al. 2020) and offloads it. A single rank without offload needs
neither, and has `MasterWeights` instead.
"""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from sharding.engine.accumulator import flat_part
from sharding.engine.divided_update import DividedUpdate
from sharding.engine.host_copies import moved
from sharding.engine.named_state import NamedState
from sharding.engine.placement import Placement
from sharding.engine.rank_parts import RankParts
from sharding.engine.rank_waits import wait_for_ranks
from sharding.engine.single_rank import MasterWeights
from sharding.engine.slice_sums import SlicedGradient
from sharding.engine.spec import EngineSpec
from sharding.engine.stage_slice import StageSlice
from sharding.engine.weight_update import WeightUpdate, groups_by_name
from sharding.limits import allowed_cores
from sharding.model.initial_values import InitialValues
from sharding.optimizers.builder import build_matrix_updates, build_optimizer
from sharding.optimizers.custom_updates import CustomUpdates, inner_updates
from sharding.optimizers.groups import set_learning_rate
from sharding.optimizers.stacked_muon import orthogonalized_in_bf16
from sharding.parallel.local_ranks import (
    ModelParallelUnit,
)
from sharding.plan.partition import stage_parameters
from sharding.zero.deepspeed_config import deepspeed_config
from sharding.zero.disk_memory import keep_on_disk
from sharding.zero.kept_weights import allow_own_experts, drop_leaf_hooks, gather_groups
from sharding.zero.offloaded_start import partition_on_host
from sharding.zero.spare_buffers import free_spare_buffers

OFFLOAD_THREADS = 4
"""The threads that update offloaded weights while a GPU waits, unless `local.threads` are more. This many saturate the
memory bandwidth."""


class StageUpdates:
    """Holds the optimizer of a rank's slice, and applies gradients to it. Making one is a collective call.

    The engine calls `load_master_weights` and `expect_parts` while it is built, and then `step` for each update. With
    several ranks, `DividedUpdate` takes the step. A single rank steps a custom optimizer, or else updates one parameter
    after the other. `updater` writes the master weights, `matrices` computes Muon's updates, and `named` lets snapshots
    and checkpoints read and write the state.
    """

    def __init__(self, spec: EngineSpec, placement: Placement, stage: StageSlice) -> None:
        self._spec = spec
        self._placement = placement
        self._stage = stage
        self._parts: RankParts | None = None
        self._divided: DividedUpdate | None = None
        local = placement.local
        ranks = placement.ranks

        optimizer = build_optimizer(stage.parameters.items(), spec.optimizer, spec.model)
        groups = groups_by_name(stage.parameters, optimizer)
        self.optimizer: Any
        """Has the master weights and the moments: DeepSpeed's optimizer, or `MasterWeights`."""
        if placement.deepspeed is None:
            self.optimizer = MasterWeights(stage.module, optimizer, placement.device, placement.compute_type)
        else:
            self.optimizer = self._start_zero(optimizer)
        disk = keep_on_disk(self.optimizer, Path(local.offload_dir)) if local.offload == "disk" else None
        free_spare_buffers(self.optimizer, ranks.copies.rank, offloads=local.offload != "none")
        forget_casts = stage.module.fp8.forget_weights if stage.module.fp8 else lambda: None

        def release() -> None:
            forget_casts()
            if disk:
                disk.release()

        threads = _update_threads(placement)
        self.updater = WeightUpdate(stage.parameters, groups, self.optimizer, stage.slices, ranks, threads, release)
        self.matrices = build_matrix_updates(stage.trained_shapes, spec.optimizer, ranks, placement.exact_device)
        # With local steps, the replicas' weights differ between averages anyway, so Muon need not have exact bits.
        # A run that has to equal its single-process reference computes in fp32, and keeps the exact version.
        if spec.averaging.has_local_steps and placement.compute_type == "bf16" and placement.exact_device != "cpu":
            self.matrices.orthogonalized = orthogonalized_in_bf16
        self.custom = inner_updates(spec, stage.trained_shapes, ranks, placement.device)
        """Steps the user's own optimizer, if the run has one."""
        self.named = NamedState(
            stage.parameters,
            self.optimizer,
            spec.optimizer,
            stage.slices,
            local.world_size,
            self.matrices,
            is_dormant=placement.is_dormant,
            custom=self.custom,
            has_ema=bool(spec.optimizer.ema) and not spec.averaging.has_local_steps,
            on_write=forget_casts,
        )

    def _start_zero(self, optimizer: torch.optim.Optimizer) -> Any:
        """Give the parameters and the optimizer to DeepSpeed, and return the optimizer that partitions their state."""
        placement = self._placement
        deepspeed = placement.deepspeed
        module = self._stage.module
        config = deepspeed_config(placement.local, placement.compute_type)
        is_sliced = placement.ranks.slices.size > 1
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            mpu = ModelParallelUnit(placement.ranks) if is_sliced else None
            if placement.starts_on_host:
                partition_on_host(deepspeed, module, config, mpu, placement.device)
            # No pass calls DeepSpeed's engine, but it removes ZeRO's hooks when it is collected.
            self._deepspeed_engine, zero_optimizer, _, _ = deepspeed.initialize(
                model=module, optimizer=optimizer, config=config, dist_init_required=False, mpu=mpu
            )
        if placement.local.zero_stage == 3:
            gather_groups(deepspeed, module)
            drop_leaf_hooks(zero_optimizer)
            if is_sliced and self._spec.model.generic:
                allow_own_experts(deepspeed)
        return zero_optimizer

    def load_master_weights(self, initial_values: InitialValues) -> None:
        """Reload master weights that were copied from a module of another dtype, and start their moving average."""
        spec = self._spec
        if self._placement.compute_type != spec.model.dtype:
            self.named.load_parameters(initial_values)
            wait_for_ranks(stage_parameters(spec.model, spec.stage))
        if self.named.has_ema:
            self.named.move_ema(1.0)

    def expect_parts(self, parts: RankParts) -> None:
        """Set how the ranks divide the flat gradient. Call it once, before the first `step`.

        That depends on the memory which the optimizer has left, so it is not known at the construction.
        """
        placement = self._placement
        self._parts = parts
        if placement.ranks.world_size > 1:
            self._divided = DividedUpdate(
                self._stage.trained_shapes,
                parts,
                self.named,
                self.updater,
                self.matrices,
                self.custom,
                placement.ranks,
                placement.device,
                is_partitioned=placement.local.zero_stage_with(placement.compute_type) > 0,
            )

    def step(self, gradient: Tensor | SlicedGradient, factor: float, lr: float, ema_share: float) -> None:
        """Take a step with `factor` times a gradient, given this rank's share of it. A collective call.

        ema_share: the share of the new weights in their moving average, if the run keeps one.
        """
        set_learning_rate(self.optimizer, lr)
        self.updater.begin()
        if self._divided is not None:
            self._divided.step(gradient, factor, lr)
        elif self.custom is not None:
            self._step_custom(self.custom, flat_part(gradient), factor, lr)
        else:
            self._step_built_in(flat_part(gradient), factor)
        if self.named.has_ema:
            self.named.move_ema(ema_share)
        self.updater.end()

    def _step_custom(self, custom: CustomUpdates, flat: Tensor, factor: float, lr: float) -> None:
        """Let the user's optimizer update a single rank's weights."""
        custom.step(self.named.gathered, lambda name: self._gradient_of(name, flat) * factor, lr)
        self.named.load_parameters(lambda name, _: custom.updated(name))

    def _step_built_in(self, flat: Tensor, factor: float) -> None:
        """Update a single rank's master weights in place, one parameter after the other."""
        exact_device = self._placement.exact_device
        for name in self._stage.parameters:
            whole = self._gradient_of(name, flat)
            if exact_device != self._placement.device:
                whole = moved(whole, exact_device)
            if name in self.matrices:
                self.matrices.take(name, moved(whole, exact_device) * factor)
                for matrix, update in self.matrices.compute():
                    self.updater.update(matrix, update)
            else:
                self.named.complete_moments(name, whole, factor)
                self.updater.update(name, whole, factor)

    def _gradient_of(self, name: str, flat: Tensor) -> Tensor:
        assert self._parts is not None
        return self._parts.whole(flat, name, self._placement.device)

    def swap_with_ema(self) -> None:
        """Exchange the weights with their moving average, also in the module. A collective call."""
        self.updater.release_gathered()
        self.named.swap_with_ema()
        self.updater.use_master_weights()


def _update_threads(placement: Placement) -> int:
    """Return the threads of an update. While a GPU waits for it, the machine's other cores are free."""
    local = placement.local
    if placement.device == "cpu":
        return max(local.threads, 1)
    return max(local.threads, min(OFFLOAD_THREADS, allowed_cores() // local.world_size))
