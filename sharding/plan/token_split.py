"""Splits the tokens of each row over the ranks of context parallelism. Does not import torch."""

from __future__ import annotations

from itertools import pairwise

from sharding.config import ModelConfig

MAX_CONTEXT_RANKS = 8
"""Each rank needs a token, and a microbatch is trimmed to as few as this many."""


def even_ranges(count: int, ranks: int) -> tuple[range, ...]:
    """Return the tokens or heads of each rank. The first ranks have one more if the count does not divide."""
    size, spare = divmod(count, ranks)
    starts = [rank * size + min(rank, spare) for rank in range(ranks + 1)]
    return tuple(range(start, stop) for start, stop in pairwise(starts))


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
