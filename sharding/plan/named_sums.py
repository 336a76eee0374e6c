"""Carries auxiliary losses, reported values and experts' loads from the passes to a step's metrics. No torch.

These values are called *named sums*. An expert's *load* is the number of tokens that it has got.

A pass makes them (`sharding.model.named_sums`). A replica adds those of each microbatch that it counts, so they are in
its report exactly as often as the gradient is in its sum. The leader makes a step's metrics of all reports.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from operator import add
from typing import Any

import numpy as np
import numpy.typing as npt

NAME = re.compile(r"[A-Za-z][A-Za-z0-9_./-]{0,63}")
MAX_NAMES = 128
"""The limit for a run's auxiliary losses and reported values together, since each step's record has them all."""
LOAD_BYTES = range(8, 8 * 4096 + 1, 8)
"""The sizes that a layer's packed load can have."""
BALANCE_LOSS = "balance_loss"
EXPERT_LOAD = "expert_load/layer_"

Metrics = tuple[tuple[str, float], ...]
"""The names and values of a step."""
LoadSigns = tuple[tuple[int, bytes], ...]
"""Pairs of a layer and two bits per expert: whether the expert's load was above the mean, and whether below."""


@dataclass(frozen=True)
class WeightedSum:
    """The sum of some values times their weights, and that of the weights."""

    total: float
    weight: float

    def __add__(self, other: WeightedSum) -> WeightedSum:
        return WeightedSum(self.total + other.total, self.weight + other.weight)

    @property
    def mean(self) -> float:
        """The weighted mean; NaN without any weight."""
        return self.total / self.weight if self.weight > 0 else math.nan


@dataclass(frozen=True)
class NamedSums:
    """The sums of some microbatches at one stage. A whole microbatch has the weight 1."""

    losses: dict[str, WeightedSum] = field(default_factory=dict)
    """Each microbatch adds the sum over the stage's layers."""
    values: dict[str, WeightedSum] = field(default_factory=dict)
    """Each layer of each microbatch adds its value."""
    loads: dict[int, bytes] = field(default_factory=dict)
    """Layer -> the number of tokens that each of its experts has got; see `packed_load`."""

    def __bool__(self) -> bool:
        return bool(self.losses or self.values or self.loads)

    def __add__(self, other: NamedSums) -> NamedSums:
        if not (self and other):
            return self or other
        return NamedSums(
            _merged(self.losses, other.losses, add),
            _merged(self.values, other.values, add),
            _merged(self.loads, other.loads, _joint_load),
        )

    def is_plausible(self, layers: Collection[int], tokens: int) -> bool:
        """Whether a peer can have made these sums of this many tokens, in a model with experts in these layers."""
        names = [*self.losses, *self.values]
        if len(names) > MAX_NAMES or not all(map(NAME.fullmatch, names)):
            return False
        if not all(layer in layers and len(load) in LOAD_BYTES for layer, load in self.loads.items()):
            return False
        return all(load.min() >= 0 and load.max() <= tokens for load in map(load_of, self.loads.values()))


NO_SUMS = NamedSums()


def _merged[K, V](left: Mapping[K, V], right: Mapping[K, V], join: Callable[[V, V], V]) -> dict[K, V]:
    return {**left, **right} | {key: join(left[key], right[key]) for key in left.keys() & right.keys()}


def _joint_load(left: bytes, right: bytes) -> bytes:
    size = max(len(left), len(right))  # they differ only if a peer lies
    return packed_load(load_of(left.ljust(size, b"\0")) + load_of(right.ljust(size, b"\0")))


def packed_load(tokens_E: npt.NDArray[Any]) -> bytes:
    """Return the numbers of tokens of a layer's experts as they travel. Integers add up alike in any order."""
    return tokens_E.astype("<i8").tobytes()


def load_of(packed: bytes) -> npt.NDArray[np.int64]:
    """Undo `packed_load`."""
    return np.frombuffer(packed, "<i8")


def step_metrics(stages: Collection[NamedSums]) -> Metrics:
    """Return the metrics of a step, from the sums of each stage's replicas together. What is not finite is left out.

    A loss is summed over the layers, and a reported value is their mean. Both are means over the microbatches.
    """
    losses: defaultdict[str, float] = defaultdict(float)
    for stage in stages:
        for name, loss in stage.losses.items():
            losses[name] += loss.mean
    whole = sum(stages, NO_SUMS)
    named = {name: value.mean for name, value in whole.values.items()} | losses
    metrics = sorted((name, value) for name, value in named.items() if math.isfinite(value))[:MAX_NAMES]
    loads = ((layer, load_of(packed)) for layer, packed in sorted(whole.loads.items()))
    metrics += [(f"{EXPERT_LOAD}{layer}", float(load.max() / load.mean())) for layer, load in loads if load.any()]
    return tuple(metrics)


def load_signs(sums: NamedSums) -> LoadSigns:
    """Return which experts have got more tokens than the mean of their layer, and which fewer."""
    signs = []
    for layer, packed in sorted(sums.loads.items()):
        load_E = load_of(packed)
        excess_E = load_E * len(load_E) - load_E.sum()  # has the sign of load - mean, and stays an integer
        signs.append((layer, np.packbits(np.stack([excess_E > 0, excess_E < 0], 1)).tobytes()))
    return tuple(signs)


def are_metrics(metrics: Metrics, signs: LoadSigns, layers: Collection[int]) -> bool:
    """Whether `step_metrics` and `load_signs` can have returned these, for a model with experts in these layers."""
    if len(metrics) > MAX_NAMES + len(layers):
        return False
    if not all(NAME.fullmatch(name) and math.isfinite(value) for name, value in metrics):
        return False
    most_bytes = len(LOAD_BYTES) // 4  # two bits for each expert
    return len(signs) <= len(layers) and all(layer in layers and len(packed) <= most_bytes for layer, packed in signs)


def signs_of(packed: bytes, experts: int) -> npt.NDArray[np.float32]:
    """Return a layer's part of `load_signs`: 1 for an expert above the mean, -1 below it, and else 0."""
    bits_E2 = np.unpackbits(np.frombuffer(packed, np.uint8), count=2 * experts).reshape(-1, 2).astype(np.float32)
    return bits_E2[:, 0] - bits_E2[:, 1]
