"""Computes on the GPU the norm and the quantization of what a replica contributes to an average.

The engine has exported these values to the host, but still has them on the GPU. So the host need not read them again.

`actors/rounding/blocks.py` defines the rounding. Here, each operation rounds once and each sum has a fixed
order, that of the host's compiled loops. So the bytes are the same on every device.

Legend: G groups, B blocks of a group, M values of a block, N bytes of a group.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from sharding.codecs.base import Array
from sharding.codecs.coefficients.table_size import ROW as BLOCK
from sharding.engine.accumulator import sum_of_squares
from sharding.optimizers.reproducible import CHUNK, square_root


@dataclass(frozen=True)
class Quantizer:
    """Lookup tables with the code and the decoded level of each step of a grid, whose middle is zero."""

    bits: int
    steps: int
    """The steps in a standard deviation."""
    code_of: Array
    level_of: Array


@dataclass(frozen=True)
class ExportedPart:
    """The values of an engine's last export, as its GPU has them. They last until the engine's next call."""

    values: Tensor
    """Empty if they are all zero."""
    is_whole: bool
    """Whether they are the stage's whole vector, and not one rank's part of it."""

    def sum_of_squares(self) -> float:
        """Return the sum of the squares of the values, computed in float64."""
        return sum_of_squares(self.values)

    def rounded(
        self, starts: Sequence[int], signs: Sequence[Array], quantizer: Quantizer
    ) -> Iterator[tuple[Array, Array]]:
        """Yield the codes [N] and scales [B] of equally large groups, which begin at `starts` and have these signs."""
        size = 8 * len(signs[0])
        at_once = max(1, CHUNK["cuda"] // size)
        for first in range(0, len(starts), at_once):
            piece = slice(first, first + at_once)
            x_GBM = torch.stack([self.values[start : start + size].view(-1, BLOCK) for start in starts[piece]])
            signs_GN = torch.from_numpy(np.stack(signs[piece])).to(self.values.device)
            codes_GN, scales_GB = round_groups(x_GBM, signs_GN, quantizer)
            yield from zip(codes_GN.cpu().numpy(), scales_GB.cpu().numpy(), strict=True)


def round_groups(x_GBM: Tensor, signs_GN: Tensor, quantizer: Quantizer) -> tuple[Tensor, Tensor]:
    """Return the packed codes [G, N] and the scales [G, B]. Signs and codes of a group are in the order [M, B]."""
    device = x_GBM.device
    # Normalize each block, flip its signs at random and rotate it, so that its values are about normally distributed.
    largest_GB = x_GBM.abs().amax(-1)
    y_GMB = (x_GBM.mT / largest_GB.unsqueeze(1)).contiguous()
    sign_places = torch.arange(7, -1, -1, device=device).to(torch.uint8)
    is_negated_GMB = (signs_GN.unsqueeze(-1) >> sign_places & 1).view(y_GMB.shape).bool()
    y_GMB = torch.where(is_negated_GMB, -y_GMB, y_GMB)
    squares_GB = _sum_in_order(y_GMB * y_GMB)
    y_GMB = _rotated(y_GMB)
    # The unnormalized rotation makes a block's norm its standard deviation. Find each value's place on the grid.
    steps_GB = torch.full_like(squares_GB, quantizer.steps) / square_root(squares_GB)
    count = len(quantizer.code_of)
    places = (y_GMB * steps_GB.unsqueeze(1)).add_(count // 2).nan_to_num_(0).clamp_(0, count - 1).int().view(-1)
    levels_GMB = torch.from_numpy(quantizer.level_of).to(device).index_select(0, places).view(y_GMB.shape)
    # With this scale, the decoded block's projection onto the original block is that block itself.
    scales_GB = largest_GB * (squares_GB / _sum_in_order(levels_GMB.mul_(y_GMB)))
    codes = torch.from_numpy(quantizer.code_of).to(device).index_select(0, places)
    return _packed(codes, quantizer.bits).view(len(x_GBM), -1), scales_GB.masked_fill_(largest_GB == 0, 0)


def _sum_in_order(x_GMB: Tensor) -> Tensor:
    """Sum over M from first to last. `torch.sum` has no fixed order."""
    total_GB, *others = x_GMB.unbind(1)
    total_GB = total_GB.clone()
    for other_GB in others:
        total_GB += other_GB
    return total_GB


def _rotated(x_GMB: Tensor) -> Tensor:
    """Return the product with the Hadamard matrix of 1 and -1. Neighbouring rows are added first."""
    shape = x_GMB.shape
    for doubling in range(BLOCK.bit_length() - 1):
        low, high = x_GMB.view(-1, 2, shape[-1] << doubling).unbind(1)
        x_GMB = torch.stack((low + high, low - high), 1)
    return x_GMB.view(shape)


def _packed(codes: Tensor, bits: int) -> Tensor:
    """Return bytes with as many neighbouring codes as fit, the first one in the lowest bits."""
    packed, *others = codes.view(-1, 8 // bits).unbind(1)
    for place, other in enumerate(others, 1):
        packed = packed | other << place * bits
    return packed
