"""Rounds rows with unlike numbers of bits in one pass. Tables replace a search through the thresholds of each value.

Legend: N rows, M values of a row.
"""

from __future__ import annotations

import math
from functools import cache

import torch
from torch import Tensor

from sharding.codecs.coefficients.bit_allocation import MOST_BITS
from sharding.codecs.coefficients.normal_levels import normal_levels

CELLS_PER_UNIT = 64
"""Values are sorted into cells, which are so narrow that none has two thresholds."""
CELLS = 1024
"""Half of them are below zero. The outermost ones are beyond all thresholds."""
CODES = 256
"""As many as fit into a byte."""


def to_codes(values_NM: Tensor, bits_N: Tensor) -> Tensor:
    """Return the uint8 codes [N, M] of fp32 values with variance 1: how many thresholds are below each."""
    below, following = _cells(values_NM.device)
    cell_NM = (values_NM * CELLS_PER_UNIT).nan_to_num_().clamp_(-CELLS // 2, CELLS // 2 - 1).floor_().int()
    places = cell_NM.add_(((bits_N.int() - 1) * CELLS + CELLS // 2).unsqueeze(-1)).flatten()
    is_above = values_NM.flatten() > following.index_select(0, places)
    return below.index_select(0, places).add_(is_above.view(torch.uint8)).view(values_NM.shape)


def from_codes(codes_NM: Tensor, bits_N: Tensor) -> Tensor:
    """Return the fp32 values [N, M] of codes. They are a little larger than the levels, and so right on average."""
    places = codes_NM.int().add_(((bits_N.int() - 1) * CODES).unsqueeze(-1)).flatten()
    return _values(codes_NM.device).index_select(0, places).view(codes_NM.shape)


@cache
def _cells(device: torch.device) -> tuple[Tensor, Tensor]:
    """Return for each number of bits and each cell how many thresholds are below it, and the next threshold."""
    starts = (torch.arange(CELLS) - CELLS // 2) / CELLS_PER_UNIT
    below, following = [], []
    for bits in range(1, MOST_BITS + 1):
        thresholds = torch.tensor((*normal_levels(bits).thresholds, math.inf))
        below.append(torch.bucketize(starts, thresholds))
        following.append(thresholds[below[-1]])
    return torch.cat(below).to(device, torch.uint8), torch.cat(following).to(device)


@cache
def _values(device: torch.device) -> Tensor:
    """Return the value of each code, for each number of bits."""
    values = torch.zeros(MOST_BITS, CODES)
    for bits in range(1, MOST_BITS + 1):
        best = normal_levels(bits)
        values[bits - 1, : len(best.levels)] = torch.tensor(best.levels) / (1 - best.error)
    return values.flatten().to(device)
