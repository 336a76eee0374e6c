"""Rounds the values of matrices to few bits, and gives more bits to larger rows.

A row's values are rounded to the best levels for normally distributed ones. The decoded values are then a little larger
than the levels, so that they do not shrink on average.

Legend: R sequences, N rows of a matrix, M values of a row, P planes, W bytes of a plane.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn.functional import pad

from sharding.codecs.coefficients.bit_allocation import MOST_BITS, STEPS_PER_BIT, allocate_bits
from sharding.codecs.coefficients.level_tables import from_codes, to_codes
from sharding.codecs.coefficients.planes import pack, unpack

ONE = 128
"""Logarithmic size of values whose root mean square is 1. Rows of size 0 are decoded as zeros."""
TINY = torch.finfo(torch.float32).tiny


def encode_matrix(x_RNM: Tensor, planes: int) -> tuple[Tensor, Tensor]:
    """Return the uint8 sizes of rows [R, N], and planes [R, P, W]. There must be a plane for each row at least."""
    sizes_RN1 = to_logarithm(root_mean_square(x_RNM, -1))
    relative = (x_RNM / from_logarithm(sizes_RN1).clamp_(min=TINY)).flatten(0, 1).contiguous()
    bits_RN = allocate_bits(sizes_RN1.squeeze(-1).long(), planes)
    all_planes = pack(to_codes(relative, bits_RN.flatten())).flatten(0, 1)
    sent_RPW = torch.unflatten(all_planes.index_select(0, _sent_planes(bits_RN, planes)), 0, (len(x_RNM), -1))
    return sizes_RN1.squeeze(-1), pad(sent_RPW, (0, 0, 0, planes - sent_RPW.shape[1]))


def decode_matrix(sizes_RN: Tensor, planes_RPW: Tensor, columns: int) -> Tensor:
    """Return the values [R, N, M] with M = `columns`, fp32."""
    bits_RN = allocate_bits(sizes_RN.long(), planes_RPW.shape[1])
    sent = planes_RPW[:, : MOST_BITS * sizes_RN.shape[1]].flatten(0, 1)
    places = _sent_planes(bits_RN, planes_RPW.shape[1])
    all_planes = sent.new_zeros(8 * sizes_RN.numel(), sent.shape[1]).index_copy_(0, places, sent)
    relative = from_codes(unpack(torch.unflatten(all_planes, 0, (-1, 8)), columns), bits_RN.flatten())
    return relative.view(*sizes_RN.shape, columns) * from_logarithm(sizes_RN).unsqueeze(-1)


def root_mean_square(values: Tensor, dim: int) -> Tensor:
    """Return it along a dimension, which is kept."""
    return values.square().mean(dim, keepdim=True).sqrt()


def to_logarithm(sizes: Tensor) -> Tensor:
    """Return sizes from 1/256 to 256 as uint8, accurate to 2 %."""
    steps = sizes.log2().mul_(STEPS_PER_BIT).round_().add_(ONE)
    return steps.nan_to_num_(0).clamp_(0, 2 * ONE - 1).to(torch.uint8)


def from_logarithm(steps: Tensor) -> Tensor:
    """Return the sizes that `to_logarithm` has rounded."""
    return torch.exp2((steps.float() - ONE) / STEPS_PER_BIT).masked_fill_(steps == 0, 0)


def _sent_planes(bits_RN: Tensor, planes: int) -> Tensor:
    """Return which planes are sent. They are counted over all sequences, with eight for each row."""
    is_sent = (torch.arange(8, device=bits_RN.device) < bits_RN.unsqueeze(-1)).flatten()
    return is_sent.nonzero_static(size=len(bits_RN) * min(planes, MOST_BITS * bits_RN.shape[1])).flatten()
