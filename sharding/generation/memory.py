"""How much memory a shard needs for generation. Does not import torch."""

from __future__ import annotations

from dataclasses import replace

from sharding.plan.frozen_sizes import tile_bytes, weight_bytes
from sharding.plan.memory import (
    CONTROL_PROCESS,
    CPU_KERNELS,
    FP32,
    GPU_CONTEXT,
    IMPORTS,
    STAGING,
    MemoryEstimate,
    MemoryParts,
)
from sharding.plan.partition import StageSpec, trained_parameters
from sharding.plan.presets import largest_matrix
from sharding.plan.tensor_split import held_share
from sharding.sections import Sections

REMAINDER = 2.125
"""Bytes that `Remainder` keeps of an fp32 value."""
LOADING_COPIES = 2
"""This many copies of the largest trained parameter exist while a state is loaded."""


def serving_memory(
    run: Sections, stage: StageSpec, cache_bytes: int, *, on_gpu: bool, training: MemoryEstimate | None, copies: int
) -> MemoryEstimate:
    """Return what each shard of a participant needs.

    Args:
        run: with the participant's devices.
        stage: that it serves.
        cache_bytes: for the keys and values of all its ranks.
        on_gpu: where it computes.
        training: what it needs to train; None if it only answers requests.
        copies: of the trained weights, if it trains.
    """
    model = run.model
    local = run.local
    is_bf16 = local.compute_type(model.dtype, has_bf16=on_gpu) == "bf16"
    share = held_share(model, local.tensor_weights)
    trained = trained_parameters(model, stage)
    size = 2 if is_bf16 else FP32
    caches = round(cache_bytes * share)
    held = weight_bytes(model, stage, size, on_gpu=on_gpu)
    # A shard that trains lends its frozen matrices and its embedding to the copies.
    more = held.frozen + tile_bytes(model, size, on_gpu=on_gpu) if training is None else size * (copies - 1) * trained
    weights = round((held.parameters + more) * share)
    if training is None:
        largest = max(largest_matrix(model), model.hidden_size * model.vocab_size * (stage.embedding or stage.head))
        machine = MemoryParts(
            imports=IMPORTS + CONTROL_PROCESS // local.world_size,
            parameters=round(held.embedding * share),
            master_weights=round(REMAINDER * trained * share) if is_bf16 and model.dtype == "fp32" else 0,
            working=LOADING_COPIES * FP32 * min(largest, trained) + (STAGING if on_gpu else CPU_KERNELS),
        )
        training = MemoryEstimate(
            machine, MemoryParts(imports=GPU_CONTEXT, working=STAGING) if on_gpu else MemoryParts()
        )
    place = training.gpu if on_gpu else training.machine
    place = replace(place, parameters=place.parameters + weights, activations=place.activations + caches)
    return replace(training, gpu=place) if on_gpu else replace(training, machine=place)
