"""Estimates AdamW's second moment for a replica that has none.

With local steps, replicas do not share their moments. So one that joins late begins without any.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from sharding.optimizers.reproducible import chunks

UNKNOWN = -0.0
"""An element of AdamW's second moment that no gradient has gone into, although the run has begun long ago. No update
gives this value, and whatever does not look for it reads zero."""


def typical_square(gradient: Tensor, scale: float = 1.0) -> float:
    """Return the mean square of a scaled gradient, rounded to a power of two, since devices sum in different orders.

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
        count: the number of updates before this one.
        least: the `typical_square` of the whole parameter, if `gradient` is only a part of it.
    """
    least = typical_square(gradient) if least is None else least
    return (gradient * gradient).clamp_(min=least).mul_(1.0 - beta2**count)


def fill_unknown(second_moment: Tensor, estimate: Tensor) -> None:
    """Replace the `UNKNOWN` elements of a second moment."""
    second_moment.copy_(torch.where(second_moment.signbit(), estimate.to(second_moment.device), second_moment))
