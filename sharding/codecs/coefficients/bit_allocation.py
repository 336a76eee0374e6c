"""Divides the bits of a message over groups of values, so that large ones are more accurate.

Values of twice the size have twice the error, and one bit more halves it again. So the sum of all squared errors is
smallest with one bit more for each doubling (reverse water-filling). Sender and receiver compute the same allocation
from the sizes in the message, with integers.

Legend: R sequences, C groups.
"""

from __future__ import annotations

import torch
from torch import Tensor

MOST_BITS = 7
STEPS_PER_BIT = 16
"""A size is an integer on a logarithmic scale with this many steps for each doubling."""


def allocate_bits(sizes_RC: Tensor, total: int, least: int = 1) -> Tensor:
    """Return the bits of each group's values, `least` to MOST_BITS, int64 [R, C].

    Args:
        sizes_RC: logarithmic sizes, int64.
        total: sum of the bits in each sequence, unless all groups have MOST_BITS. At least `least` x C.
        least: 1, or 0 if small groups may be left out.
    """
    low_R1 = sizes_RC.amin(-1, keepdim=True) - STEPS_PER_BIT * MOST_BITS - 1  # all groups have MOST_BITS
    high_R1 = sizes_RC.amax(-1, keepdim=True) + 1  # all groups have the least
    while (high_R1 - low_R1 > 1).any():
        middle_R1 = (low_R1 + high_R1) // 2
        fits_R1 = _bits(sizes_RC, middle_R1, least).sum(-1, keepdim=True) <= total
        low_R1, high_R1 = torch.where(fits_R1, low_R1, middle_R1), torch.where(fits_R1, middle_R1, high_R1)
    bits_RC = _bits(sizes_RC, high_R1, least)
    next_RC = _bits(sizes_RC, high_R1 - 1, least) - bits_RC
    left_R1 = total - bits_RC.sum(-1, keepdim=True)
    return bits_RC + next_RC * (next_RC.cumsum(-1) <= left_R1)


def _bits(sizes_RC: Tensor, zero_R1: Tensor, least: int) -> Tensor:
    """Return the bits of groups: one for each doubling above the size `zero`. With none, they would have a bias."""
    return ((sizes_RC - zero_R1) // STEPS_PER_BIT).clamp(least, MOST_BITS)
