"""Splits heads, columns and token ids over the ranks of tensor parallelism. Does not import torch.

The engine and the estimates of memory need to know which slice each rank holds. `weights` are the ranks' relative
sizes, which may be unequal. For layers of transformers, `sharding.sublayers` describes what can be split.

A `Sublayer` is a module of such a layer, for example its attention. A `Division` is a set of its tensors that are all
split by the same *units*: query heads, or columns. With 8 heads of size 64 and two equal ranks, rank 1 holds the
outputs 256 to 511 of the query projection, and the same inputs of the output projection. A sublayer that needs all its
units on every rank is split `by_matrix`: each matrix by itself, with an exchange of its result.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate, pairwise, product

from sharding.architecture import LayerKind, Role
from sharding.config import ModelConfig
from sharding.plan.expert_split import held_experts
from sharding.sublayers import Division, Sublayer, parse_sublayers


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
        # Take the proportional end, but leave at least one element for this rank and for each later one.
        ends.append(min(max(round(count * reached / total), ends[-1] + 1), count - after))
    return tuple(range(start, end) for start, end in pairwise(ends))


def kv_heads_of(heads: range, model: ModelConfig) -> range:
    """Return the key/value heads that these query heads read. Ranks may need the same one."""
    return _kv_heads(heads, model.num_heads // model.num_kv_heads)


def _kv_heads(heads: range, group_size: int) -> range:
    return range(heads[0] // group_size, heads[-1] // group_size + 1)


def split_sublayers(model: ModelConfig, layer: int, ranks: int) -> list[Sublayer]:
    """Return what this many ranks split in a layer of transformers.

    Attention with fewer heads than ranks is split matrix by matrix.
    """
    architecture = model.generic
    assert architecture is not None
    if ranks == 1 or not model.sublayers:
        return []
    sublayers = []
    for sublayer in parse_sublayers(str(model.sublayers))[architecture.layers[layer]]:
        has_few_units = any(division.units < ranks for division in sublayer.divisions)
        needs_all = has_few_units or (model.has_dropout and not sublayer.takes_dropout)
        sublayers.append(replace(sublayer, by_matrix=True) if needs_all else sublayer)
    return sublayers


def held_ranges(
    kind: LayerKind, sublayer: Sublayer, division: Division, weights: Sequence[float], rank: int
) -> dict[str, range]:
    """Return the outputs or inputs that a rank holds of each sliced tensor, by its path. Others stay whole."""
    tensors = {tensor.path: tensor for tensor in kind.tensors}
    held = {}
    for path in (*division.outputs, *division.kv_outputs, *division.inputs):
        size = tensors[path].shape[1 if path in division.inputs else 0]
        if sublayer.by_matrix:
            if tensors[path].role is Role.LINEAR and size >= len(weights):
                held[path] = proportional_ranges(size, weights)[rank]
            continue
        units = proportional_ranges(division.units, weights)[rank]
        count = division.units
        if path in division.kv_outputs:
            units = _kv_heads(units, count // division.kv_heads)
            count = division.kv_heads
        held[path] = range(units.start * size // count, units.stop * size // count)
    return held


def kv_head_copies(division: Division, heads: range) -> list[int]:
    """Return how often attention with these query heads gets each key/value head that they read.

    transformers gives all key/value heads equally many query heads. If these do not, each gets a copy of its own.
    """
    readers = list(Counter(head * division.kv_heads // division.units for head in heads).values())
    return [1] * len(readers) if len(set(readers)) == 1 else readers


def cache_copies(model: ModelConfig, layer: int, weights: Sequence[float]) -> float:
    """Return how many times the ranks together keep the cache of a layer of transformers.

    Only attention that splits both its keys and its values divides it. Latent attention keeps its input.
    """
    for sublayer in split_sublayers(model, layer, len(weights)):
        for division in sublayer.divisions:
            if len(division.kv_outputs) > 1 and not sublayer.by_matrix:
                shares = proportional_ranges(division.units, weights)
                return sum(sum(kv_head_copies(division, heads)) for heads in shares) / division.kv_heads
    return len(weights)


def held_values(model: ModelConfig, layer: int, weights: Sequence[float]) -> dict[str, float]:
    """Return the share that the largest rank holds of each split tensor in a layer of transformers, by its path."""
    assert model.generic is not None
    kind = model.generic.kind(layer)
    tensors = {tensor.path: tensor for tensor in kind.tensors}
    shares: dict[str, float] = {}
    for sublayer in split_sublayers(model, layer, len(weights)):
        for division, rank in product(sublayer.divisions, range(len(weights))):
            for path, held in held_ranges(kind, sublayer, division, weights, rank).items():
                size = tensors[path].shape[1 if path in division.inputs else 0]
                shares[path] = max(shares.get(path, 0.0), len(held) / size)
        for tensor in kind.tensors:
            if tensor.role is Role.EXPERTS and tensor.module in sublayer.experts:
                shares[tensor.path] = max(map(len, held_experts(tensor.experts, 1, weights)[0])) / tensor.experts
    return shares


def held_share(model: ModelConfig, weights: Sequence[float]) -> float:
    """Return the share of a layer that the largest rank holds. It holds all of what is not split."""
    share = max(weights) / sum(weights)
    if (architecture := model.generic) is not None and len(weights) > 1:
        held = 0.0
        for number, kind in enumerate(architecture.kinds):
            shares = held_values(model, architecture.layers.index(number), weights)
            values = sum(tensor.size * shares.get(tensor.path, 1.0) for tensor in kind.tensors)
            held += architecture.layers.count(number) * values
        return held / sum(architecture.kinds[number].size for number in architecture.layers)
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
    if model.generic and ranks > 1 and held_share(model, (1.0,) * ranks) == 1:
        raise ValueError(
            f"the config of transformers' {model.generic.class_name} has no base_model_tp_plan for its layers, so they "
            "cannot be split over ranks: use data_parallel, or more stages."
        )
    limits = {"vocab_size": (model.vocab_size, "token ids")}
    if not model.generic:
        limits = {
            "num_heads": (model.num_heads, "query heads"),
            "intermediate_size": (model.intermediate_size, "feed-forward columns"),
        } | limits
    for name, (count, what) in limits.items():
        if ranks > count:
            raise ValueError(
                f"{ranks} tensor parallel ranks cannot share {count} {what} (model.{name}): use at most {count} ranks."
            )
