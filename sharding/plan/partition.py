"""Partitions the layers into pipeline stages. Does not import torch.

`partition` balances two quantities. Parameters determine the memory of a participant (weights, gradients, optimizer
state) and the share of the model that it holds, so the size of the largest stage is minimised first. Compute determines
the throughput of the pipeline: the head is a matrix product, while the embedding is a look-up and counts as free. Among
the partitions with the smallest largest stage, the one with the least sum of squares of compute per stage is chosen.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate, pairwise, product
from typing import Final

from sharding.config import ModelConfig
from sharding.plan.presets import (
    block_parameters,
    check_model,
    embedding_parameters,
    head_parameters,
    layer_adapters,
    layer_parameters,
    parameter_count,
    table_width,
)

UNASSIGNED: Final = -1


@dataclass(frozen=True)
class StageSpec:
    """One stage: blocks first_layer .. last_layer - 1, and the embedding or head where it is at an end."""

    index: int
    """0-based number of the stage in the pipeline; UNASSIGNED without one (see `assigned`)."""
    stages: int
    """Number of stages of the pipeline."""
    first_layer: int
    """First block of the stage."""
    last_layer: int
    """One past the last block of the stage."""
    embedding: bool
    """Whether the stage turns token ids into activations."""
    head: bool
    """Whether the stage ends in the final norm, the head and the loss."""

    @property
    def assigned(self) -> bool:
        """Whether this is a stage of the pipeline, and not the result of `unassigned_stage`."""
        return self.index != UNASSIGNED

    @property
    def layers(self) -> range:
        """Global numbers of the stage's blocks."""
        return range(self.first_layer, self.last_layer)


def whole_stage(model: ModelConfig) -> StageSpec:
    """Return a stage that holds the whole model, as a single process trains it for reference."""
    return StageSpec(0, 1, 0, model.num_layers, True, True)


def unassigned_stage(stages: int) -> StageSpec:
    """Return the empty stage of a participant that has not been assigned a stage yet."""
    return StageSpec(UNASSIGNED, stages, 0, 0, False, False)


def partition(model: ModelConfig, stages: int, layers_per_stage: Sequence[int] = ()) -> tuple[StageSpec, ...]:
    """Partition the model into `stages` contiguous stages of at least one block each.

    Args:
        model: the model to partition.
        stages: number of stages.
        layers_per_stage: blocks of each stage; empty for the best balance.

    Raises ValueError when these numbers do not fit the model, there are fewer blocks than stages, or `check_model`
    refuses the model.
    """
    check_model(model)
    if not 1 <= stages <= model.num_layers:
        raise ValueError(
            f"layout.stages = {stages}, but a model of {model.num_layers} layers can be cut into 1 to "
            f"{model.num_layers} stages: choose fewer stages or more layers."
        )
    least = first_stage_layers(model)
    if least > 1 and least > (layers_per_stage[0] if layers_per_stage else model.num_layers - stages + 1):
        raise ValueError(
            f"The first {least} layers of this model must be on the first stage, because they read the token ids: "
            "change layout.layers_per_stage, or choose fewer stages."
        )
    if layers_per_stage:
        _check_layers(model, stages, layers_per_stage)
        return _stages(layers_per_stage)
    if model.generic or (model.custom and len(set(layer_parameters(model))) > 1):
        return _stages(_unlike_layers(model, stages))
    embedding = embedding_parameters(model)
    block = block_parameters(model)
    head = head_parameters(model)

    def cost(blocks: list[int]) -> tuple[int, int, list[int]]:
        """Parameters of the largest stage, sum of squares of compute, and the blocks, as a tie-breaker."""
        compute = [count * block for count in blocks]
        compute[-1] += head
        return max(compute[0] + embedding, *compute), sum(size**2 for size in compute), blocks

    best = min(_candidates(model.num_layers, stages), key=cost)
    return _stages(best)


def first_stage_layers(model: ModelConfig) -> int:
    """Return how many layers the first stage has at least."""
    return max(1, model.generic.id_layers if model.generic else 0)


def layer_kinds(model: ModelConfig, spec: StageSpec) -> tuple[int, ...]:
    """Return the kinds of a stage's layers, sorted; none if all are alike. Stages of equal kinds cost the same."""
    return tuple(sorted(model.generic.layers[spec.first_layer : spec.last_layer])) if model.generic else ()


def _unlike_layers(model: ModelConfig, stages: int) -> tuple[int, ...]:
    """Return the number of blocks of each stage, for a model whose layers differ in size.

    The layers that must be on the first stage are treated as a single one.
    """
    sizes = layer_parameters(model)
    least = first_stage_layers(model)
    sizes[0] += embedding_parameters(model)
    sizes[-1] += head_parameters(model)
    first, *others = _even_ranges((sum(sizes[:least]), *sizes[least:]), stages)
    return (first + least - 1, *others)


@lru_cache(maxsize=256)
def _even_ranges(sizes: tuple[int, ...], count: int) -> tuple[int, ...]:
    """Return the lengths of `count` ranges whose largest sum is the least, by dynamic programming.

    Between equally good beginnings, the sum of the squares decides.
    """
    sums = list(accumulate(sizes, initial=0))
    # End of a prefix -> its best cut into `done` ranges: largest sum, sum of squares, and lengths.
    best: dict[int, tuple[int, int, tuple[int, ...]]] = {0: (0, 0, ())}
    for done in range(1, count + 1):
        best = {
            end: min(
                (
                    max(largest, sums[end] - sums[start]),
                    squares + (sums[end] - sums[start]) ** 2,
                    (*lengths, end - start),
                )
                for start, (largest, squares, lengths) in best.items()
                if start < end
            )
            for end in range(done, len(sizes) - count + done + 1)
        }
    return best[len(sizes)][2]


def _stages(blocks: Sequence[int]) -> tuple[StageSpec, ...]:
    """Return the stages with these numbers of blocks."""
    return tuple(
        StageSpec(index, len(blocks), first, last, index == 0, index == len(blocks) - 1)
        for index, (first, last) in enumerate(pairwise(accumulate(blocks, initial=0)))
    )


def _check_layers(model: ModelConfig, stages: int, layers_per_stage: Sequence[int]) -> None:
    """Raise ValueError unless there is a number for each stage, and their sum is that of the model's layers."""
    named = f"layout.layers_per_stage = {list(layers_per_stage)}"
    if len(layers_per_stage) != stages:
        raise ValueError(f"{named} has {len(layers_per_stage)} numbers for layout.stages = {stages}: give one a stage.")
    if sum(layers_per_stage) != model.num_layers or min(layers_per_stage) < 1:
        raise ValueError(
            f"{named} is {sum(layers_per_stage)} layers in all, but the model has {model.num_layers}: give every stage "
            f"at least one, and {model.num_layers} together."
        )


def balanced_layers(layers: int, stages: int, rate: Callable[[StageSpec], float], first: int = 1) -> tuple[int, ...]:
    """Return the number of blocks of each stage with which the slowest stage is as fast as possible.

    Every stage begins with one block. The next one always goes to the stage that is the fastest with it.

    Args:
        layers: blocks of the model, at least as many as stages.
        stages: number of stages.
        rate: returns the speed at which the participants of a stage train it, in tokens/s; 0 if it does not fit into
            their memory. More blocks must not make it higher.
        first: the first stage gets at least this many blocks, if the others still have one each.
    """
    blocks = [min(first, layers - stages + 1), *[1] * (stages - 1)]

    def with_another(stage: int) -> tuple[float, int]:
        count = min(layers, blocks[stage] + 1)
        start = max(0, layers - count) * stage // max(1, stages - 1)  # about where it will be, for layers that differ
        return -rate(StageSpec(stage, stages, start, start + count, stage == 0, stage == stages - 1)), stage

    waiting = [with_another(stage) for stage in range(stages)]
    heapq.heapify(waiting)
    for _ in range(layers - sum(blocks)):
        stage = waiting[0][1]
        blocks[stage] += 1
        heapq.heapreplace(waiting, with_another(stage))
    return tuple(blocks)


def _candidates(layers: int, stages: int) -> Iterator[list[int]]:
    """Yield numbers of blocks per stage, the best among them: an even middle, and ends with no more than that."""
    if stages == 1:
        yield [layers]
    elif stages == 2:
        yield from ([first, layers - first] for first in range(1, layers))
    else:
        for first, last in product(range(1, (layers - 1) // (stages - 1) + 1), repeat=2):
            count, larger = divmod(layers - first - last, stages - 2)
            yield [first, *[count] * (stages - 2 - larger), *[count + 1] * larger, last]


@lru_cache(maxsize=1024)  # one estimate of memory asks five times, and a plan makes thousands
def stage_parameters(model: ModelConfig, spec: StageSpec) -> int:
    """Return the number of parameters of one stage. Raises ValueError when `check_model` refuses the model."""
    check_model(model)
    if model.ends is None or not spec.assigned:
        return _parameters(model, spec)
    return _parameters(model, spec) + sum(model.ends.sizes(is_first=spec.embedding, is_last=spec.head))


def trained_parameters(model: ModelConfig, spec: StageSpec) -> int:
    """Return how many of a stage's parameters have gradients and optimizer state, and are averaged and saved."""
    if not model.lora_rank:
        return stage_parameters(model, spec)
    rows = (spec.embedding + spec.head) * len(model.trained_tokens) * table_width(model)
    return sum(layer_adapters(model)[spec.first_layer : spec.last_layer]) + rows


def is_within(held: float, limit: float) -> bool:
    """Whether a share of the model respects `layout.max_model_share`.

    The limit counts to a tenth of a percent: no model has two equal halves, because its second half has the final norm.
    """
    return held <= limit + 0.001 and (held < 1 - 1e-9 or limit >= 1)


@lru_cache(maxsize=1024)
def share(model: ModelConfig, spec: StageSpec) -> float:
    """Return the stage's share of the model's parameters, between 0 and 1. Those of a codec do not count."""
    check_model(model)
    return _parameters(model, spec) / parameter_count(model)


def _parameters(model: ModelConfig, spec: StageSpec) -> int:
    return spec.embedding * embedding_parameters(model) + _compute(model, spec)


def _compute(model: ModelConfig, spec: StageSpec) -> int:
    """Return the number of parameters in matrix products. Training costs about 6 FLOPs for each of them and a token."""
    return sum(layer_parameters(model)[spec.first_layer : spec.last_layer]) + spec.head * head_parameters(model)
