"""Products of matrices of whole numbers, from products of their bytes.

Cards for games multiply int8 several hundred times as fast as float64. Nothing is rounded, so the result is that of a
product in float64 (Ootomo et al., arXiv 2306.11975).
"""

from __future__ import annotations

import logging
from functools import cache

import torch
from torch import Tensor
from torch.nn.functional import pad

log = logging.getLogger("tessera.shards")
SLICES = 3
"""Bytes of an element."""
MAX_TERMS = (1 << 17) - 1
"""Of a sum. int32 holds so many products of two bytes."""
TILE = 32
"""cuBLAS multiplies int8 only in some sizes; all multiples of this are among them."""


def sliced_product(a: Tensor, b: Tensor) -> Tensor:
    """Return a @ b.T in float64. The elements are whole numbers up to 2^22, and the sums stay within 2^53."""
    left = _slices(a)
    right = left if b is a else _slices(b)
    total = torch.zeros(len(left[0]), len(right[0]), dtype=torch.float64, device=a.device)
    for place in reversed(range(2 * SLICES - 1)):  # Horner's rule
        total *= 256
        for one in range(max(0, place - SLICES + 1), min(place, SLICES - 1) + 1):
            other = place - one
            if b is a and one > other:
                continue
            product = torch._int_mm(left[one], right[other].T)
            total += product
            if b is a and one < other:
                total += product.T
    return total[: len(a), : len(b)]


def _slices(matrix: Tensor) -> list[Tensor]:
    """Return the digits to base 256, from -128 to 127, the lowest first, with zeros up to whole tiles."""
    rest = pad(matrix.int(), (0, -matrix.shape[1] % TILE, 0, -matrix.shape[0] % TILE)).contiguous()
    digits = []
    for _ in range(SLICES - 1):
        rest = rest + 128
        digits.append(((rest & 255) - 128).to(torch.int8))
        rest >>= 8
    return [*digits, rest.to(torch.int8)]


@cache
def multiplies_bytes(device: torch.device) -> bool:
    """Whether a device should use `sliced_product`: a GPU on which a trial is right. A CPU is as fast in float64."""
    if device.type == "cpu":
        return False
    trial = (torch.arange(40.0 * 70, dtype=torch.float64, device=device).view(40, 70) - 1400) * 2995
    try:
        if torch.equal(sliced_product(trial, trial[:9]), trial @ trial[:9].T):
            return True
        reason = "the result is wrong"
    except torch.OutOfMemoryError:
        raise
    except RuntimeError as error:
        reason = str(error)
    log.warning("This GPU cannot multiply int8 (%s). Muon uses float64, which can take minutes a step.", reason)
    return False
