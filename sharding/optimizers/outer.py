"""What local steps (DiLoCo) add to an optimizer: the outer step, and moments for a replica that has none."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from sharding.config import AveragingConfig
from sharding.optimizers.custom_updates import CustomUpdates, outer_updates
from sharding.optimizers.host_kernels import load_host_kernels
from sharding.optimizers.reproducible import UpdateRule, Values, chunks, update_elements
from sharding.plan.memory import COMPILED_FROM
from sharding.plan.rounds import fullness, outer_rule

UNKNOWN = -0.0
"""An element of AdamW's second moment that no gradient has gone into, although the run has begun long ago. No update
gives this value, and whatever does not look for it reads zero."""


class _Nesterov(UpdateRule):
    def update(self, weights: Values, difference: Values, spare: Values, *others: Any) -> None:
        velocity, lr, momentum = others
        velocity *= momentum
        velocity += difference
        difference += velocity * momentum
        difference *= lr
        weights -= difference

    def update_compiled(self, kernels: Any, factors: Sequence[float], scale: float, arrays: Sequence[Values]) -> bool:
        kernels.nesterov(*arrays, *factors)
        return True


@torch.no_grad()
def outer_step(weights: Tensor, velocity: Tensor, difference: Tensor, lr: float, momentum: float) -> None:
    """Take a step of SGD with Nesterov's momentum, in torch's form, in place. Each operation rounds once.

    Args:
        weights: with which the round began.
        velocity: the momentum buffer.
        difference: those weights minus the mean of the replicas' weights; it takes the place of the gradient.
        lr: the outer learning rate.
        momentum: decay rate of `velocity`.
    """
    if weights.is_cpu and weights.numel() >= COMPILED_FROM:
        load_host_kernels()
    update_elements(_Nesterov(), (lr, momentum), weights, difference, [velocity], threads=torch.get_num_threads())


def custom_outer_step(
    updates: CustomUpdates,
    weights: Callable[[str], Tensor],
    difference: Callable[[str], Tensor],
    averaging: AveragingConfig,
    length: int,
) -> Iterator[tuple[str, Tensor]]:
    """Take a custom optimizer's step after a round of `length` steps, and yield each whole parameter.

    Both functions return whole tensors, as in `outer_step`. The caller writes each result to the weights. After a short
    round it lies between the optimizer's result and the plain mean of the replicas. A collective call.
    """
    part = fullness(averaging, length)
    stepped = weights if part == 1 else lambda name: weights(name).clone()
    updates.step(stepped, lambda name: difference(name).clone(), averaging.outer_lr)
    for name in updates.names:
        result = updates.updated(name).cpu()
        if part < 1:
            mean = weights(name) - difference(name)
            result = mean + (result - mean) * part
        yield name, result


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


def typical_square(gradient: Tensor, scale: float = 1.0) -> float:
    """Return the mean square of a scaled gradient, as a power of two: devices sum in different orders.

    It is summed in blocks, because torch copies a tensor in order to reduce it in a wider type.
    """
    sums = [(block * scale).square_().sum(dtype=torch.float64) for (block,) in chunks(gradient.contiguous())]
    mean = float(torch.stack(sums).sum()) / gradient.numel()
    return 2.0 ** round(math.log2(mean)) if 0 < mean < 2.0**100 else 0.0


def second_moment_from(gradient: Tensor, beta2: float, count: float, least: float | None = None) -> Tensor:
    """Return what takes the place of an `UNKNOWN` second moment, from the next gradient.

    With zeros, a late bias correction makes updates several times too large. With this estimate and a first moment
    of zero, they grow to their usual size within a few steps. One small element says little, so none counts less than
    the mean.

    Args:
        gradient: fp32.
        beta2: AdamW's.
        count: of the updates before this one.
        least: the `typical_square` of the whole parameter, if `gradient` is only a part of it.
    """
    least = typical_square(gradient) if least is None else least
    return (gradient * gradient).clamp_(min=least).mul_(1.0 - beta2**count)


def fill_unknown(second_moment: Tensor, estimate: Tensor) -> None:
    """Replace the `UNKNOWN` elements of a second moment."""
    second_moment.copy_(torch.where(second_moment.signbit(), estimate.to(second_moment.device), second_moment))
