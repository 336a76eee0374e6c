"""Splits the tokens of each row over the ranks of context parallelism. Does not import torch."""

from __future__ import annotations

from itertools import pairwise

from sharding.codecs.formats import Direction, message_format
from sharding.config import CodecConfig, ModelConfig
from sharding.local_config import LocalConfig
from sharding.plan.partition import StageSpec

MAX_CONTEXT_RANKS = 8
"""Each rank needs a token, and a microbatch is trimmed to as few as this many."""


def even_ranges(count: int, ranks: int) -> tuple[range, ...]:
    """Return the tokens or heads of each rank. The first ranks have one more if the count does not divide."""
    size, spare = divmod(count, ranks)
    starts = [rank * size + min(rank, spare) for rank in range(ranks + 1)]
    return tuple(range(start, stop) for start, stop in pairwise(starts))


def travels_by_token(codec: CodecConfig, model: ModelConfig, stage: StageSpec) -> bool:
    """Whether each context parallel rank of a stage receives and sends only its own tokens.

    If not, a codec needs whole rows. Then all these ranks decode and encode the same messages, and the first one sends.
    """
    boundaries = [] if stage.embedding else [stage.index - 1]
    if not stage.head:
        boundaries.append(stage.index)
    return all(message_format(codec.at(number), model, way).is_by_token for number in boundaries for way in Direction)


def sending_ranks(local: LocalConfig, codec: CodecConfig, model: ModelConfig, stage: StageSpec) -> range:
    """Return the ranks whose results together are a stage's message, in the order of their rows and tokens."""
    if local.context_parallel == 1 or travels_by_token(codec, model, stage):
        return range(0, local.world_size, local.tensor_parallel)
    return range(0, local.world_size, local.tensor_parallel * local.context_parallel)


def check_context_parallel(model: ModelConfig, ranks: int) -> None:
    """Raise ValueError, with a sentence that says what to change, unless this many ranks can divide a row's tokens."""
    if ranks == 1:
        return
    instead = "use data_parallel, or more stages."
    if model.block:
        raise ValueError(f"the block {model.block!r} needs whole rows, which context parallel ranks lack: {instead}")
    if model.ends is not None:
        raise ValueError(f"a codec with parameters needs whole rows, which context parallel ranks lack: {instead}")
    if model.generic and not model.splits_tokens:
        raise ValueError(
            f"the layers of transformers' {model.generic.class_name} need whole rows outside of its attention "
            f"interface, so context parallel ranks cannot divide them: {instead}"
        )
    if ranks > MAX_CONTEXT_RANKS:
        raise ValueError(
            f"{ranks} context parallel ranks cannot share a microbatch that is trimmed to {MAX_CONTEXT_RANKS} tokens: "
            f"use context_parallel={MAX_CONTEXT_RANKS} or less."
        )
