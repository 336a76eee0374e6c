"""How much memory the weights of a stage take, with the choices of `model.frozen`. Does not import torch.

Weights that are not trained can be stored in a smaller format than the compute dtype. A matmul then *widens* them,
which means converts them to the compute dtype, one *tile* (a part of the matrix) at a time.

`model.frozen` is `model` if frozen weights stay ordinary parameters, `published` if they keep the pretrained model's
own format, and else a key of `BYTES_PER_PARAMETER`.
"""

from __future__ import annotations

from dataclasses import dataclass

from sharding.config import ModelConfig
from sharding.plan.partition import StageSpec, stage_parameters, trained_parameters
from sharding.plan.presets import largest_matrix, table_width

BYTES_PER_PARAMETER = {"bf16": 2.0, "int8": 1 + 4 / 64, "int6": 0.75 + 4 / 64, "nf4": 0.5 + 4 / 64}
"""A quantised matrix has one fp32 scale for each 64 values."""
ROUNDED = ("int8", "int6", "nf4")
"""The formats that Tessera rounds weights to."""

# This many values of a frozen matrix are widened at a time. A CPU keeps them in its cache, and a GPU needs few calls.
CPU_TILE = 1 << 21
GPU_TILE = 1 << 25


@dataclass(frozen=True)
class WeightBytes:
    """The bytes of a whole stage's weights, by the way in which they are held."""

    parameters: int
    """The bytes of torch's parameters, which ZeRO 3 can split."""
    frozen: int = 0
    """The bytes of the matrices and the head in the format of `model.frozen`."""
    embedding: int = 0
    """The bytes of a frozen embedding, which stays in host memory."""

    @property
    def total(self) -> int:
        """The bytes of all weights."""
        return self.parameters + self.frozen + self.embedding


def held_bytes(model: ModelConfig, *, of_experts: bool = True) -> float:
    """Return the bytes per parameter of the frozen matrices; 0 if they are stored in the compute dtype."""
    if model.frozen != "published":
        return BYTES_PER_PARAMETER.get(model.frozen, 0.0)
    has_experts = model.generic is not None and model.generic.has_router
    is_wide = model.published_format == "mxfp4" and has_experts and not of_experts  # as in gpt-oss
    return BYTES_PER_PARAMETER["bf16"] if is_wide else model.published_bytes


def unpacking_bytes(model: ModelConfig) -> float:
    """Return the bytes that a GPU needs for each value while it unpacks codes, beside the widened ones."""
    kind = model.published_format if model.frozen == "published" else model.frozen
    return {"int6": 2.6, "int4": 2.0, "mxfp4": 2.25}.get(kind, 0.0)


def weight_bytes(model: ModelConfig, stage: StageSpec, size: int, *, on_gpu: bool) -> WeightBytes:
    """Return what the weights of a stage take if it computes with values of `size` bytes."""
    count = stage_parameters(model, stage)
    table = model.vocab_size * table_width(model)
    if model.frozen == "model":
        on_host = table if model.lora_rank and stage.embedding and on_gpu else 0
        return WeightBytes(size * (count - on_host), embedding=size * on_host)
    trained = trained_parameters(model, stage) if model.lora_rank else 0
    blocks = count - trained - (stage.embedding + stage.head) * table  # norms and biases are too few to matter
    held = held_bytes(model) * blocks
    if model.generic:  # routers and the projections of Mamba are not stored in the frozen format
        matrices = [matrix for layer in stage.layers for matrix in model.generic.kind(layer).matrices]
        blocks = sum(matrix.size for matrix in matrices)
        held = sum(matrix.size * held_bytes(model, of_experts=matrix.experts > 0) for matrix in matrices)
    others = count - blocks - (stage.embedding + stage.head) * table
    frozen = round(held) + 2 * table * stage.head
    return WeightBytes(size * others, frozen, 2 * table * stage.embedding)


def experts_in_a_group(values: int) -> int:
    """Return how many experts' matrices of this size a GPU widens and multiplies at once."""
    return max(1, GPU_TILE // values)


def tile_bytes(model: ModelConfig, size: int, *, on_gpu: bool) -> int:
    """Return the bytes of the tile that is widened for a matmul: a part of a frozen matrix, or a group of experts."""
    kinds = model.generic.kinds if model.generic and model.lora_rank and on_gpu else ()
    if experts := max((matrix.size for kind in kinds for matrix in kind.matrices if matrix.experts), default=0):
        gathered = held_bytes(model) + unpacking_bytes(model)
        return round((size + gathered) * min(GPU_TILE, max(experts, largest_matrix(model))))
    if model.frozen == "model" or held_bytes(model) == size:
        return 0
    return round((size + unpacking_bytes(model)) * min(GPU_TILE if on_gpu else CPU_TILE, largest_matrix(model)))
