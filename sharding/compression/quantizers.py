"""Rounds coefficients and gradients to few bits.

Bits: values of twice the size have twice the error, and one bit more halves it again. So the sum of all squared errors
is smallest with one bit more for each doubling (reverse water-filling). Sender and receiver compute the same allocation
from the sizes in the message, with integers.

Planes: a plane has one bit of each code of a row, and eight codes share a byte.

Levels: a row's values are rounded to the best levels for normally distributed ones, by tables instead of a search
through thresholds. The decoded values are a little larger than the levels, so that they do not shrink on average.

Rotation: it makes the values of a row nearly normal, whatever outliers it has. Its signs differ between tokens, so the
errors of similar tokens cancel (Vargaftik et al., EDEN, arXiv 2108.08842). Gradients need that most. The gradient of a
weight is a sum over tokens in which almost everything cancels; an error that similar tokens have in common does not,
and makes a training run diverge even if it is small.

Legend: R sequences, T tokens, K coefficients, C groups, Z sizes from which bits may be counted, G rows of a token,
N rows, M values or codes of a row, P planes, W bytes of a plane.
"""

from __future__ import annotations

import math
from functools import cache

import torch
from torch import Tensor
from torch.nn.functional import pad

from sharding.accelerators import with_float64
from sharding.codecs.coefficients.fixed_random import fixed_rotation, fixed_signs, hadamard
from sharding.codecs.coefficients.normal_levels import normal_levels
from sharding.codecs.coefficients.table_size import ROW

MOST_BITS = 7
STEPS_PER_BIT = 16
"""A size is an integer on a logarithmic scale with this many steps for each doubling."""
SIZES = 256
LOWEST_ZERO = -STEPS_PER_BIT * MOST_BITS
"""If bits are counted from this size, all groups have MOST_BITS."""
SWAPS = ((7, 0x00AA00AA00AA00AA), (14, 0x0000CCCC0000CCCC), (28, 0x00000000F0F0F0F0))
"""Distance and places of the bits that change sides in squares of 2, 4 and 8 (Warren, Hacker's Delight, 7-3)."""
CELLS_PER_UNIT = 64
"""Values are sorted into cells, which are so narrow that none has two thresholds."""
CELLS = 1024
"""Half of them are below zero. The outermost ones are beyond all thresholds."""
CODES = 256
"""The number of codes: as many as fit into a byte."""
ONE = 128
"""Logarithmic size of values whose root mean square is 1. Rows of size 0 are decoded as zeros."""
TINY = torch.finfo(torch.float32).tiny


def allocate_bits(sizes_RC: Tensor, total: int, least: int = 1) -> Tensor:
    """Return the bits of each group's values, `least` to MOST_BITS, int64 [R, C].

    Args:
        sizes_RC: logarithmic sizes below SIZES, int64.
        total: sum of the bits in each sequence, unless all groups have MOST_BITS. At least `least` x C.
        least: 1, or 0 if small groups may be left out.
    """
    device = sizes_RC.device
    sizes_RC = with_float64(sizes_RC)
    table = _bits_by_zero(least, sizes_RC.device)  # all zeros are tried at once: a search would wait for a GPU
    counts = table.new_zeros(len(sizes_RC), SIZES).scatter_add_(1, sizes_RC, table.new_ones(sizes_RC.shape))
    zero_R1 = (counts @ table > total).sum(-1, keepdim=True) + LOWEST_ZERO
    bits_RC = _bits(sizes_RC, zero_R1, least)
    next_RC = _bits(sizes_RC, zero_R1 - 1, least) - bits_RC
    left_R1 = total - bits_RC.sum(-1, keepdim=True)
    return (bits_RC + next_RC * (next_RC.cumsum(-1) <= left_R1)).to(device)


@cache
def _bits_by_zero(least: int, device: torch.device) -> Tensor:
    """Return the bits of each size for each zero from LOWEST_ZERO on, [SIZES, Z]. Their sums are exact in float64."""
    return _bits(torch.arange(SIZES).unsqueeze(1), torch.arange(LOWEST_ZERO, SIZES), least).to(device, torch.float64)


def _bits(sizes_RC: Tensor, zero_R1: Tensor, least: int) -> Tensor:
    """Return the bits of groups: one for each doubling above the size `zero`. With none, they would have a bias."""
    return ((sizes_RC - zero_R1) // STEPS_PER_BIT).clamp(least, MOST_BITS)


def pack(codes_NM: Tensor) -> Tensor:
    """Return all eight planes [N, 8, W] of uint8 codes, that of the lowest bit first."""
    padded_NM = torch.nn.functional.pad(codes_NM, (0, -codes_NM.shape[-1] % 8))
    return _transpose_bits(torch.unflatten(padded_NM, -1, (8, -1)))


def unpack(planes_N8W: Tensor, width: int) -> Tensor:
    """Return the uint8 codes [N, width] of these planes."""
    return _transpose_bits(planes_N8W).flatten(1)[:, :width]


def _transpose_bits(bytes_N8W: Tensor) -> Tensor:
    """Return bytes [N, 8, W] in which bit i of [n, j, w] is bit j of the given [n, i, w].

    Each eight bytes are one integer, because torch shifts that as fast as a single byte.
    """
    rows, _, size = bytes_N8W.shape
    squares = bytes_N8W.mT.flatten().clone().view(torch.int64)
    for distance, places in SWAPS:
        differences = (squares >> distance).bitwise_xor_(squares).bitwise_and_(places)
        squares.bitwise_xor_(differences).bitwise_xor_(differences << distance)
    return squares.view(torch.uint8).view(rows, size, 8).mT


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
    below = []
    following = []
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
    """Return the root mean square of the values along a dimension, which is kept."""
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


def encode_rows(z_TK: Tensor, planes: int) -> tuple[Tensor, Tensor]:
    """Return the uint8 sizes of rows [T, G], and planes [P, W]. Rows of zeros take no plane."""
    z_TK = pad(z_TK, (0, -z_TK.shape[1] % ROW))
    rows = (z_TK * fixed_signs(len(z_TK), z_TK.shape[1], z_TK.device)).view(-1, ROW)
    sizes = to_logarithm(root_mean_square(rows, -1))
    sent_N, bits_N, places_P = _allocation(sizes, planes)
    relative_NM = rows[sent_N] @ hadamard(ROW, rows.device) / from_logarithm(sizes[sent_N])
    planes_PW = sizes.new_zeros(planes, ROW // 8)
    if len(sent_N):
        planes_PW[: len(places_P)] = pack(to_codes(relative_NM, bits_N)).flatten(0, 1)[places_P]
    return sizes.view(len(z_TK), -1), planes_PW


def decode_rows(sizes_TG: Tensor, planes_PW: Tensor, width: int) -> Tensor:
    """Return the coefficients [T, K] with K = `width`, fp32."""
    sizes = sizes_TG.reshape(-1, 1)
    device = sizes_TG.device
    sent_N, bits_N, places_P = _allocation(sizes, len(planes_PW))
    rows = torch.zeros(len(sizes), ROW, device=device)
    if len(sent_N):
        all_planes = planes_PW.new_zeros(8 * len(sent_N), ROW // 8).index_copy_(0, places_P, planes_PW[: len(places_P)])
        relative_NM = from_codes(unpack(all_planes.view(-1, 8, ROW // 8), ROW), bits_N)
        rows[sent_N] = relative_NM * from_logarithm(sizes[sent_N]) @ hadamard(ROW, device)
    z_TK = rows.view(len(sizes_TG), -1)
    return (z_TK * fixed_signs(len(z_TK), z_TK.shape[1], device))[:, :width]


def _allocation(sizes: Tensor, planes: int) -> tuple[Tensor, Tensor, Tensor]:
    """Return the rows that are sent, their bits, and the places of their planes among eight for each of them."""
    rows = sizes.flatten().nonzero().flatten()
    bits = allocate_bits(sizes[rows].long().T, planes, least=0)[0] if len(rows) else rows
    sent_N = rows[bits > 0]
    bits_N = bits[bits > 0]
    return sent_N, bits_N, (torch.arange(8, device=sizes.device) < bits_N.unsqueeze(-1)).flatten().nonzero().flatten()


def encode_rotated(z_RTK: Tensor, planes: int) -> tuple[Tensor, Tensor, Tensor]:
    """Return the uint8 sizes of tokens [R, T], planes [R, P, W] and weights of coefficients [R, K].

    A rotation spreads the error evenly. Its sum is smallest if coefficients are divided by the root of their size.
    """
    _, tokens, kept = z_RTK.shape
    weights_R1K = to_logarithm(root_mean_square(z_RTK, 1).sqrt()).clamp_(min=1)
    signed_RTK = z_RTK / from_logarithm(weights_R1K) * fixed_signs(tokens, kept, z_RTK.device)
    return *encode_matrix(signed_RTK @ fixed_rotation(kept, z_RTK.device), planes), weights_R1K.squeeze(1)


def decode_rotated(sizes_RT: Tensor, planes_RPW: Tensor, weights_RK: Tensor) -> Tensor:
    """Return the coefficients [R, T, K], fp32."""
    tokens = sizes_RT.shape[1]
    kept = weights_RK.shape[1]
    device = sizes_RT.device
    signed_RTK = decode_matrix(sizes_RT, planes_RPW, kept) @ fixed_rotation(kept, device).T
    return signed_RTK * fixed_signs(tokens, kept, device) * from_logarithm(weights_RK).unsqueeze(1)
