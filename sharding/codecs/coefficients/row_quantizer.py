"""Rounds the coefficients of one sequence in short rows. Each row is rotated, and gets bits by its own size.

The rotation makes the values of a row nearly normal, whatever outliers it has. Its signs differ between tokens, so the
errors of similar tokens cancel (Vargaftik et al., EDEN, arXiv 2108.08842).

Legend: T tokens, K coefficients, G rows of a token, N rows that are sent, M values of a row, P planes, W their bytes.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn.functional import pad

from sharding.codecs.coefficients.bit_allocation import allocate_bits
from sharding.codecs.coefficients.fixed_random import fixed_signs, hadamard
from sharding.codecs.coefficients.level_tables import from_codes, to_codes
from sharding.codecs.coefficients.matrix_quantizer import from_logarithm, root_mean_square, to_logarithm
from sharding.codecs.coefficients.planes import pack, unpack
from sharding.codecs.coefficients.table_size import ROW


def encode_rows(z_TK: Tensor, planes: int) -> tuple[Tensor, Tensor]:
    """Return the uint8 sizes of rows [T, G], and planes [P, W]. Rows of zeros take no plane."""
    z_TK = pad(z_TK, (0, -z_TK.shape[1] % ROW))
    rows = (z_TK * fixed_signs(*z_TK.shape, z_TK.device)).view(-1, ROW)
    sizes = to_logarithm(root_mean_square(rows, -1))
    sent_N, bits_N, places_P = _allocation(sizes, planes)
    relative_NM = rows[sent_N] @ hadamard(ROW, rows.device) / from_logarithm(sizes[sent_N])
    planes_PW = sizes.new_zeros(planes, ROW // 8)
    if len(sent_N):
        planes_PW[: len(places_P)] = pack(to_codes(relative_NM, bits_N)).flatten(0, 1)[places_P]
    return sizes.view(len(z_TK), -1), planes_PW


def decode_rows(sizes_TG: Tensor, planes_PW: Tensor, width: int) -> Tensor:
    """Return the coefficients [T, K] with K = `width`, fp32."""
    sizes, device = sizes_TG.reshape(-1, 1), sizes_TG.device
    sent_N, bits_N, places_P = _allocation(sizes, len(planes_PW))
    rows = torch.zeros(len(sizes), ROW, device=device)
    if len(sent_N):
        all_planes = planes_PW.new_zeros(8 * len(sent_N), ROW // 8).index_copy_(0, places_P, planes_PW[: len(places_P)])
        relative_NM = from_codes(unpack(all_planes.view(-1, 8, ROW // 8), ROW), bits_N)
        rows[sent_N] = relative_NM * from_logarithm(sizes[sent_N]) @ hadamard(ROW, device)
    z_TK = rows.view(len(sizes_TG), -1)
    return (z_TK * fixed_signs(*z_TK.shape, device))[:, :width]


def _allocation(sizes: Tensor, planes: int) -> tuple[Tensor, Tensor, Tensor]:
    """Return the rows that are sent, their bits, and the places of their planes among eight for each of them."""
    rows = sizes.flatten().nonzero().flatten()
    bits = allocate_bits(sizes[rows].long().T, planes, least=0)[0] if len(rows) else rows
    sent_N, bits_N = rows[bits > 0], bits[bits > 0]
    return sent_N, bits_N, (torch.arange(8, device=sizes.device) < bits_N.unsqueeze(-1)).flatten().nonzero().flatten()
