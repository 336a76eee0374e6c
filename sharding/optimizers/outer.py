"""What local steps (DiLoCo) add to an optimizer: the outer step, and moments for a replica that has none."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from sharding.optimizers.reproducible import chunks

UNKNOWN = -0.0
"""An element of AdamW's second moment that no gradient has gone into, although the run has begun long ago. No update
gives this value, and whatever does not look for it reads zero."""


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
    for w, v, d in chunks(weights, velocity, difference):
        v *= momentum
        v += d
        w -= (d + v * momentum) * lr


def second_moment_from(gradient: Tensor, beta2: float, count: float) -> Tensor:
    """Return what takes the place of an `UNKNOWN` second moment, from the next gradient of the whole parameter.

    With zeros, a late bias correction makes updates several times too large. With this estimate and a first moment
    of zero, they grow to their usual size within a few steps. One small element says little, so none counts less than
    the mean. That is rounded to a power of two, because devices sum in different orders and must get the same bits.

    Args:
        gradient: fp32.
        beta2: AdamW's.
        count: of the updates before this one.
    """
    squares = gradient * gradient
    mean = float(squares.mean(dtype=torch.float64))
    least = 2.0 ** round(math.log2(mean)) if 0 < mean < 2.0**100 else 0.0
    return squares.clamp_(min=least).mul_(1.0 - beta2**count)


def fill_unknown(second_moment: Tensor, estimate: Tensor) -> None:
    """Replace the `UNKNOWN` elements of a second moment."""
    second_moment.copy_(torch.where(second_moment.signbit(), estimate.to(second_moment.device), second_moment))
