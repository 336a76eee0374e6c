"""Holds fp32 values as bf16 and a remainder of 16 bits, so that computing in bf16 needs no further memory."""

from __future__ import annotations

import torch
from torch import Tensor


def split_fp32(values: Tensor) -> tuple[Tensor, Tensor]:
    """Return the nearest values in bf16, and the lower 16 bits of each as int16.

    Unlike in torch, a tie is rounded away from zero. So the remainder's sign alone says whether it was rounded up.
    """
    remainder, upper = values.contiguous().unsqueeze(-1).view(torch.int16).unbind(-1)
    return (upper + (remainder < 0)).view(torch.bfloat16), remainder


def joined_fp32(rounded: Tensor, remainder: Tensor) -> Tensor:
    """Return the values that `split_fp32` was given, bit for bit."""
    return rounded.float().view(torch.int32).add_(remainder).view(torch.float32)
