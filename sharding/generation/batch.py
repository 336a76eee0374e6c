"""What a shard is given to generate, and what that costs. Does not import torch.

Legend: R rows (the tokens of all pieces, one piece after the other), W channels at a boundary.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import numpy.typing as npt

from sharding.config import ModelConfig
from sharding.local_config import LocalConfig
from sharding.plan.partition import StageSpec
from sharding.plan.tensor_split import cache_copies
from sharding.sampling.rule import SamplingRule, Score

Array = npt.NDArray[Any]

NO_TOKEN = -1
"""The value that takes the place of a token after a piece that does not end its prompt. See also `NOT_FINITE`."""
NO_MATCH = -3
"""The value that takes the place of a token, if the answer's grammar cannot be followed."""
BLOCK = 32
"""A cache grows by this many tokens at a time."""
CODEC_BLOCK = 64
"""This many neighbouring values of a quantised row share a range and an offset."""


@dataclass(frozen=True)
class NewSequence:
    """A sequence that gets a cache."""

    slot: int
    """Names it in later batches."""
    prompt_tokens: int
    """A token is chosen after the last of them, and after each later one."""
    capacity: int
    """Tokens that it will have at most."""
    rule: SamplingRule = field(default_factory=SamplingRule)
    source: int | None = None
    """The slot whose cache has the tokens before its first piece. It is copied, unless it is this slot itself."""
    answered: int = 0
    """This many of the prompt's last tokens are the beginning of the answer, which an earlier route has written."""
    grammar: bytes = b""
    """The answer must match it. It is in one of llguidance's formats."""
    score_from: int = 0
    """The tokens from this position on get a `Score`. With 0, none does."""
    alternatives: int = 0
    """The number of them in each score."""

    @property
    def answer_from(self) -> int:
        """The position at which the answer begins."""
        return self.prompt_tokens - self.answered


@dataclass(frozen=True)
class Batch:
    """One call of a shard. It returns x_RW for the next stage; on the last stage, a token for each piece."""

    version: int = 0
    """The version of the weights."""
    freed: tuple[int, ...] = ()
    """Slots whose caches are dropped first."""
    opened: tuple[NewSequence, ...] = ()
    pieces: tuple[tuple[int, int], ...] = ()
    """(Slot, number of tokens). In a piece after the prompt, all tokens but the first are drafts."""
    ids: Array | None = None
    """[R], int32; None without pieces."""
    inputs: Array | None = None
    """x_RW from the stage before, as `row_codec` has encoded it; None on stage 0."""
    starts: tuple[int, ...] = ()
    """The position of each piece. If it is empty, the pieces follow what their caches have."""
    drafts: tuple[int, ...] = ()
    """On stage 0, how many tokens the draft model may add to each piece."""
    bits: int = 0
    """Rows travel as integers of this many bits, or with 0 as they are."""
    may_narrow: bool = False
    """Whether a shard that computes an fp32 model in bf16 may send bf16."""
    is_base: bool = False
    """Whether it is computed without what LoRA has trained."""
    cache_tokens: int = 0
    """All caches together never have more tokens, in whole blocks. It is 0 if that is not known."""
    tokenizer: bytes = b""
    """The last stage gets the packed tokenizer once, before its first grammar."""


@dataclass(frozen=True)
class BatchResult:
    """What a shard returns if that is more than an array. Each tuple is empty, or has an entry for each piece."""

    values: Array
    drafts: tuple[tuple[int, ...], ...] = ()
    """The tokens that the draft model has added."""
    drafting_s: float = 0.0
    """The time for all of them, including any prompt that the draft model had to read."""
    draft_s: float = 0.0
    """The time for one of them, or 0 if it was not measured."""
    agreed: tuple[tuple[int, ...], ...] = ()
    """The drafts that were right. The piece's token follows them."""
    scores: tuple[tuple[Score, ...], ...] = ()

    @staticmethod
    def of(computed: Computed) -> BatchResult:
        """Return either kind of result in this form."""
        return computed if isinstance(computed, BatchResult) else BatchResult(computed)


Computed = Array | BatchResult


def blocks_for(tokens: int) -> int:
    """Return how many blocks a cache needs for this many tokens."""
    return -(-tokens // BLOCK)


def common_prefix(one: Array, other: Array) -> int:
    """Return with how many equal ids two sequences begin."""
    length = min(len(one), len(other))
    unequal = np.flatnonzero(one[:length] != other[:length])
    return int(unequal[0]) if len(unequal) else length


def can_roll_back(model: ModelConfig) -> bool:
    """Whether the model's caches can forget their last tokens. Drafts need that, and so does reusing part of one."""
    return model.generic is None or model.generic.can_roll_back


def cache_bytes_per_token(model: ModelConfig, stage: StageSpec, local: LocalConfig) -> int:
    """Return the memory for keys and values of all local ranks. Tensor parallel ones may repeat a head."""
    heads = model.num_kv_heads if local.tensor_parallel == 1 else model.num_heads
    size = 2 if local.compute_type(model.dtype, has_bf16=False) == "bf16" else 4
    if measured := model.measured(stage.layers):
        counts = [cache_copies(model, layer, local.tensor_weights) for layer in stage.layers]
        in_fp32 = sum(round(costs.cache * count) for costs, count in zip(measured, counts, strict=True))
        return max(1, in_fp32 * size // 4)
    if custom := model.custom:  # each rank keeps all inputs of a block that is not tokenwise
        copies = max(heads // model.num_kv_heads, local.tensor_parallel)
        return max(1, copies * size * sum(custom.kind(layer).cached for layer in stage.layers))
    return 2 * len(stage.layers) * heads * model.head_size * size


def input_width(model: ModelConfig, stage: StageSpec, kept: Mapping[int, int]) -> int:
    """Return W before a stage. `kept`: layer -> channels that go on after it, where `transform` replaces the others."""
    return kept.get(stage.first_layer - 1, model.boundary_width)
