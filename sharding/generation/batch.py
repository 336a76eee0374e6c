"""What a shard is given to generate, and what that costs. Does not import torch.

Legend: R rows (the tokens of all pieces, one piece after the other), W channels at a boundary.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy.typing as npt

from sharding.config import ModelConfig
from sharding.local_config import LocalConfig
from sharding.plan.partition import StageSpec

Array = npt.NDArray[Any]
NO_TOKEN, NOT_FINITE = -1, -2
"""In the place of a token: after a piece that does not end its prompt, and if the logits are not finite."""


@dataclass(frozen=True)
class SamplingRule:
    """How the tokens of one answer are chosen."""

    temperature: float = 0.0
    top_p: float = 1.0
    top_k: int = 0
    seed: int = 0


@dataclass(frozen=True)
class NewSequence:
    """A sequence that gets a cache."""

    slot: int
    """Names it in later batches."""
    prompt_tokens: int
    """A token is chosen after the last of them, and after each later one."""
    capacity: int
    """Tokens that it will have at most."""
    rule: SamplingRule = SamplingRule()


@dataclass(frozen=True)
class Batch:
    """One call of a shard. It returns x_RW for the next stage; on the last stage, a token for each piece."""

    version: int = 0
    """Of the weights."""
    freed: tuple[int, ...] = ()
    """Slots whose caches are dropped first."""
    opened: tuple[NewSequence, ...] = ()
    pieces: tuple[tuple[int, int], ...] = ()
    """(Slot, number of tokens). They follow those that the slot's cache has."""
    ids: Array | None = None
    """[R], int32; None without pieces."""
    inputs: Array | None = None
    """x_RW from the stage before, in the model's type; None on stage 0."""


def cache_bytes_per_token(model: ModelConfig, stage: StageSpec, local: LocalConfig) -> int:
    """Return the memory for keys and values of all local ranks. Tensor parallel ones may repeat a head."""
    heads = model.num_kv_heads if local.tensor_parallel == 1 else model.num_heads
    size = 2 if local.compute_type(model.dtype, has_bf16=False) == "bf16" else 4
    return 2 * len(stage.layers) * heads * model.head_size * size


def input_width(model: ModelConfig, stage: StageSpec, kept: Mapping[int, int]) -> int:
    """Return W before a stage. `kept`: layer -> channels that go on after it, where `transform` replaces the others."""
    return kept.get(stage.first_layer - 1, model.hidden_size)
