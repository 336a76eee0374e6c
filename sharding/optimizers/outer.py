"""The outer step of local steps (DiLoCo), which moves the weights with which a round began.

The difference between those weights and the replicas' mean takes the place of a gradient. Every replica takes the same
step with it, so the result must have the same bits on all devices.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from sharding.config import AveragingConfig
from sharding.optimizers.custom_updates import CustomUpdates
from sharding.optimizers.host_kernels import load_host_kernels
from sharding.optimizers.reproducible import UpdateRule, Values, update_elements
from sharding.plan.memory import COMPILED_FROM
from sharding.plan.rounds import fullness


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
        weights: the weights with which the round began.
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
    # 1 after a round of full length, and less after a short one.
    part = fullness(averaging, length)
    stepped = weights if part == 1 else lambda name: weights(name).clone()
    updates.step(stepped, lambda name: difference(name).clone(), averaging.outer_lr)
    for name in updates.names:
        result = updates.updated(name).cpu()
        if part < 1:
            mean = weights(name) - difference(name)
            result = mean + (result - mean) * part
        yield name, result
