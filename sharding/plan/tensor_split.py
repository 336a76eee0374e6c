"""Splits heads, columns and token ids over the ranks of tensor parallelism. Does not import torch."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate, pairwise

from sharding.config import ModelConfig


def proportional_ranges(count: int, weights: Sequence[float]) -> tuple[range, ...]:
    """Split `range(count)` into one contiguous range for each weight, with sizes in proportion to the weights.

    Each range has at least one element. Raises ValueError when there are fewer elements than weights.
    """
    if count < len(weights):
        raise ValueError(f"{count} elements cannot be split over {len(weights)} ranks.")
    total = sum(weights)
    ends = [0]
    for rank, reached in enumerate(accumulate(weights), start=1):
        after = len(weights) - rank
        ends.append(min(max(round(count * reached / total), ends[-1] + 1), count - after))
    return tuple(range(start, end) for start, end in pairwise(ends))


def kv_heads_of(heads: range, model: ModelConfig) -> range:
    """Return the key/value heads that these query heads read. Ranks may need the same one."""
    group_size = model.num_heads // model.num_kv_heads
    return range(heads[0] // group_size, heads[-1] // group_size + 1)


def held_share(model: ModelConfig, weights: Sequence[float]) -> float:
    """Return the share of a layer that the largest rank holds. Of a custom block, it holds all that is not split."""
    share = max(weights) / sum(weights)
    if model.custom is None:
        return share
    kinds = [model.custom.kind(layer) for layer in range(model.num_layers)]
    split = sum(math.prod(shape) for kind in kinds for shape in kind.matrices().values())
    return 1 - (1 - share) * split / sum(kind.size for kind in kinds)


def check_tensor_parallel(model: ModelConfig, ranks: int) -> None:
    """Raise ValueError, with a sentence that says what to change, when a rank would be left without work."""
    if model.custom and ranks > 1 and not any(kind.plain for kind in model.custom.kinds):
        raise ValueError(
            f"the block {model.block!r} has no unchanged Attention or FeedForward of tessera.nn, which ranks could "
            "split: use data_parallel, or more stages."
        )
    if model.generic and ranks > 1:
        raise ValueError(
            f"the layers of transformers' {model.generic.class_name} cannot be split over ranks: use data_parallel, or "
            "more stages."
        )
    limits = {
        "num_heads": (model.num_heads, "query heads"),
        "intermediate_size": (model.intermediate_size, "feed-forward columns"),
        "vocab_size": (model.vocab_size, "token ids"),
    }
    for name, (count, what) in limits.items():
        if ranks > count:
            raise ValueError(
                f"{ranks} tensor parallel ranks cannot share {count} {what} (model.{name}): use at most {count} ranks."
            )
