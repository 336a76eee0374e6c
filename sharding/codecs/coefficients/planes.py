"""Codes of a few bits as planes. A plane has one bit of each code of a row, and eight codes share a byte.

Legend: N rows, M codes of a row, W bytes of a plane.
"""

from __future__ import annotations

import torch
from torch import Tensor

SWAPS = ((7, 0x00AA00AA00AA00AA), (14, 0x0000CCCC0000CCCC), (28, 0x00000000F0F0F0F0))
"""Distance and places of the bits that change sides in squares of 2, 4 and 8 (Warren, Hacker's Delight, 7-3)."""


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
