"""Computes which share of the model a set of stages amounts to, to enforce `layout.max_model_share`.

That setting limits how much of the model one participant's key, or one group, may get. Shares are counted in layers,
because layers, unlike stages, are the same in every layout.

The embedding is layer 0, block i is layer i + 1, and the final norm with the head is the last layer.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from sharding.config import LayoutConfig, ModelConfig
from sharding.plan.partition import StageSpec, is_within, partition
from sharding.plan.presets import embedding_parameters, head_parameters, layer_parameters, parameter_count

MAX_SEARCHED = 64
"""The beam width of the search in `fewest_with_all`."""


def stage_layers(stage: StageSpec) -> range:
    """Return the layers of a stage."""
    return range(stage.first_layer + 1 - stage.embedding, stage.last_layer + 1 + stage.head)


@dataclass(frozen=True)
class LayerShares:
    """How much of the model each layer is, and how much one key or group may have."""

    shares: tuple[float, ...]
    """The fractions of the model's parameters, by layer."""
    stages: tuple[range, ...]
    """The layers of each stage."""
    limit: float
    """`layout.max_model_share`."""

    @staticmethod
    def of(model: ModelConfig, layout: LayoutConfig) -> LayerShares:
        """Return the layers' shares for a run's model and layout. Raises ValueError like `partition`."""
        sizes = (embedding_parameters(model), *layer_parameters(model), head_parameters(model))
        stages = partition(model, layout.stages, layout.layers_per_stage)
        total = parameter_count(model)
        shares = tuple(size / total for size in sizes)
        return LayerShares(shares, tuple(map(stage_layers, stages)), layout.max_model_share)

    def layers(self, stages: Iterable[int]) -> frozenset[int]:
        """Return the layers of these stages. Numbers of no stage have none."""
        return frozenset(layer for stage in stages if 0 <= stage < len(self.stages) for layer in self.stages[stage])

    def share(self, layers: Iterable[int]) -> float:
        """Return the share of the model in these layers, each counted once."""
        return min(1.0, sum(self.shares[layer] for layer in sorted(set(layers)) if 0 <= layer < len(self.shares)))

    def allows(self, layers: Iterable[int]) -> bool:
        """Whether one key or group may have all these layers."""
        return is_within(self.share(layers), self.limit)

    def fewest_with_all(self, held: Iterable[frozenset[int]]) -> int:
        """Return how few of these sets of layers together have the whole model; 0 if even all of them do not.

        It is exact unless the search gets too wide. Then it is too high at worst.
        """
        whole = frozenset(range(len(self.shares)))
        distinct = set(held)
        lacking = {whole}
        for count in range(1, len(distinct) + 1):
            # Somebody has to bring the first layer that is lacking, so only those who have it are tried.
            lacking = {rest - layers for rest in lacking for layers in distinct if min(rest) in layers}
            if frozenset() in lacking:
                return count
            lacking = set(sorted(lacking, key=lambda rest: (len(rest), sorted(rest)))[:MAX_SEARCHED])
        return 0

    def without_stand_in(self) -> dict[int, float]:
        """Return the stages that no replica of another stage may take over, since both stages would exceed the limit.

        Each maps to the least share of the model that such a replica would have had.
        """
        stages = range(len(self.stages))
        least = {
            stage: min((self.share(self.layers([stage, other])) for other in stages if other != stage), default=0.0)
            for stage in stages
        }
        return {stage: share for stage, share in least.items() if not is_within(share, self.limit)}
