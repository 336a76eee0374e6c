"""Divides the bits of a message over groups of values, so that large ones are more accurate.

Values of twice the size have twice the error, and one bit more halves it again. So the sum of all squared errors is
smallest with one bit more for each doubling (reverse water-filling). Sender and receiver compute the same allocation
from the sizes in the message, with integers.

Legend: R sequences, C groups, Z sizes from which bits may be counted.
"""

from __future__ import annotations

from functools import cache

import torch
from torch import Tensor

MOST_BITS = 7
STEPS_PER_BIT = 16
"""A size is an integer on a logarithmic scale with this many steps for each doubling."""
SIZES = 256
LOWEST_ZERO = -STEPS_PER_BIT * MOST_BITS
"""If bits are counted from this size, all groups have MOST_BITS."""


def allocate_bits(sizes_RC: Tensor, total: int, least: int = 1) -> Tensor:
    """Return the bits of each group's values, `least` to MOST_BITS, int64 [R, C].

    Args:
        sizes_RC: logarithmic sizes below SIZES, int64.
        total: sum of the bits in each sequence, unless all groups have MOST_BITS. At least `least` x C.
        least: 1, or 0 if small groups may be left out.
    """
    table = _bits_by_zero(least, sizes_RC.device)  # all zeros are tried at once: a search would wait for a GPU
    counts = table.new_zeros(len(sizes_RC), SIZES).scatter_add_(1, sizes_RC, table.new_ones(sizes_RC.shape))
    zero_R1 = (counts @ table > total).sum(-1, keepdim=True) + LOWEST_ZERO
    bits_RC = _bits(sizes_RC, zero_R1, least)
    next_RC = _bits(sizes_RC, zero_R1 - 1, least) - bits_RC
    left_R1 = total - bits_RC.sum(-1, keepdim=True)
    return bits_RC + next_RC * (next_RC.cumsum(-1) <= left_R1)


@cache
def _bits_by_zero(least: int, device: torch.device) -> Tensor:
    """Return the bits of each size for each zero from LOWEST_ZERO on, [SIZES, Z]. Their sums are exact in float64."""
    return _bits(torch.arange(SIZES).unsqueeze(1), torch.arange(LOWEST_ZERO, SIZES), least).to(device, torch.float64)


def _bits(sizes_RC: Tensor, zero_R1: Tensor, least: int) -> Tensor:
    """Return the bits of groups: one for each doubling above the size `zero`. With none, they would have a bias."""
    return ((sizes_RC - zero_R1) // STEPS_PER_BIT).clamp(least, MOST_BITS)
