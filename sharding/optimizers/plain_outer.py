"""Outer optimizers in one process of plain torch, for the reference and for trials."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from sharding.config import AveragingConfig
from sharding.optimizers.custom_updates import CustomUpdates, outer_updates
from sharding.optimizers.outer import custom_outer_step, outer_step
from sharding.plan.rounds import outer_rule


class OuterOptimizer(Protocol):
    """An outer optimizer for plain torch, of one vector of fp32 weights."""

    def step(self, average: Tensor, averaging: AveragingConfig, length: int) -> None:
        """Change the weights after a round of `length` steps. `average` is the weights minus the replicas' mean."""

    def state_dict(self) -> Any:
        """Return the state, for `torch.save`."""

    def load_state_dict(self, saved: Any) -> None:
        """Continue with such a state."""


class _NesterovOuter:
    def __init__(self, weights: Tensor) -> None:
        self._weights = weights
        self._velocity = torch.zeros_like(weights)

    def step(self, average: Tensor, averaging: AveragingConfig, length: int) -> None:
        outer_step(self._weights, self._velocity, average, *outer_rule(averaging, length))

    def state_dict(self) -> Tensor:
        return self._velocity

    def load_state_dict(self, saved: Tensor) -> None:
        self._velocity.copy_(saved)


class _CustomOuter:
    def __init__(self, updates: CustomUpdates, weights: Tensor, shapes: Mapping[str, Sequence[int]]) -> None:
        self._shapes = shapes
        self._weights = self._by_name(weights)
        self._updates = updates

    def _by_name(self, flat: Tensor) -> dict[str, Tensor]:
        pieces = torch.split(flat, [math.prod(shape) for shape in self._shapes.values()])
        return {name: piece.view(shape) for (name, shape), piece in zip(self._shapes.items(), pieces, strict=True)}

    def step(self, average: Tensor, averaging: AveragingConfig, length: int) -> None:
        differences = self._by_name(average.cpu())
        results = custom_outer_step(
            self._updates, lambda name: self._weights[name].cpu(), differences.__getitem__, averaging, length
        )
        for name, result in results:
            self._weights[name].copy_(result)

    def state_dict(self) -> dict[str, Tensor]:
        return {name: self._updates.state(name) for name in self._shapes}

    def load_state_dict(self, saved: Mapping[str, Tensor]) -> None:
        self._updates.forget()
        for name, vector in saved.items():
            self._updates.load(name, vector.cpu())


def build_outer_optimizer(
    averaging: AveragingConfig, weights: Tensor, shapes: Mapping[str, Sequence[int]], tables: Sequence[str] = ()
) -> OuterOptimizer:
    """Build any outer optimizer for plain torch. It changes `weights`, the flat parameters of these shapes."""
    custom = outer_updates(averaging, tables, shapes)
    if custom is not None:
        return _CustomOuter(custom, weights, shapes)
    return _NesterovOuter(weights)
