"""Builds one rank's slice of a stage, and lists its parameters.

A *slice* is what tensor or expert parallelism leaves to one rank; without them it is the whole stage. `StageEngine`
builds it after `placement.py` has chosen the device, and before the optimizer.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from sharding.engine.placement import Placement
from sharding.engine.rank_waits import wait_for_ranks
from sharding.engine.spec import EngineSpec
from sharding.model.initial_values import InitialValues, zero_values
from sharding.model.interface import StageModule
from sharding.model.kernel_cache import add_kernels
from sharding.model.loading import Freezable, frozen_layers
from sharding.model.stage import build_stage
from sharding.parallel.slices import ParameterSlice, parameter_slices
from sharding.plan.partition import stage_parameters


@dataclass(frozen=True)
class StageSlice:
    """This rank's module. Frozen parameters have no gradient, no optimizer state and no place in the state."""

    module: StageModule
    parameters: dict[str, Any]
    """The parameters that are trained."""
    slices: dict[str, ParameterSlice]
    """This rank's part of each trained parameter."""
    shapes: dict[str, tuple[int, ...]]
    """The full shape of every parameter, frozen ones included."""
    frozen_layers: dict[str, Freezable]
    """The layers whose weights are no parameters."""
    frozen_hash: bytes
    """The hash of the frozen weights; empty if there are none."""

    @property
    def trained_shapes(self) -> dict[str, tuple[int, ...]]:
        """The full shape of each trained parameter."""
        return {name: slice_.shape for name, slice_ in self.slices.items()}


def build_slice(spec: EngineSpec, placement: Placement, initial_values: InitialValues) -> StageSlice:
    """Build this rank's slice of the stage, in the type that its device computes with. A collective call."""
    local = placement.local
    ranks = placement.ranks
    # Master weights of another type are loaded later, and fill the module. Only frozen weights are needed before.
    needs_values = placement.compute_type == spec.model.dtype or spec.model.lora_rank
    stage = build_stage(
        replace(spec.model, dtype=placement.compute_type),
        spec.stage,
        spec.train.seed,
        placement.device,
        ranks.tensor,
        initial_values if needs_values else zero_values,
        offloaded=placement.starts_on_host,
        expert_ranks=ranks.expert,
        context_ranks=ranks.context,
    )
    frozen = frozen_layers(stage)
    wait_for_ranks(stage_parameters(spec.model, spec.stage))
    frozen_hash = initial_values.frozen_hash(ranks.slices, placement.device)

    stage.activation_checkpointing = local.recomputes
    if stage.head is not None:
        stage.head.z_loss = spec.train.z_loss
    if placement.computes_on.has_fp8_products:
        stage.use_fp8()
    if local.compile is True:
        add_kernels(spec.taken_kernels)
    if placement.compiles_blocks:
        stage.compile_blocks()

    slices = parameter_slices(stage, splits_tokens=ranks.tensor.splits_tokens)
    shapes = {name: slice_.shape for name, slice_ in slices.items()}
    shapes |= {name: layer.weight_slice.shape for name, layer in frozen.items()}
    trained = {name: param for name, param in stage.named_parameters() if param.requires_grad}
    return StageSlice(stage, trained, {name: slices[name] for name in trained}, shapes, frozen, frozen_hash)
