"""Codes of a few bits as planes. A plane has one bit of each code of a token, and eight codes share a byte.

Legend: N tokens, D codes of a token, W bytes of a plane, P planes of a token.
"""

from __future__ import annotations

import torch
from torch import Tensor


def pack(codes_ND: Tensor, bits: int) -> Tensor:
    """Return the planes [N, P, W] of uint8 codes with P = `bits` bits."""
    padded_ND = torch.nn.functional.pad(codes_ND, (0, -codes_ND.shape[-1] % 8))
    parts_N18W = torch.unflatten(padded_ND, -1, (1, 8, -1))
    bit_P11, place_81 = _shifts(bits, codes_ND.device)
    return (((parts_N18W >> bit_P11) & 1) << place_81).sum(2, dtype=torch.uint8)


def unpack(planes_NPW: Tensor, width: int) -> Tensor:
    """Return the uint8 codes [N, width] of these planes."""
    bit_P11, place_81 = _shifts(planes_NPW.shape[1], planes_NPW.device)
    bits_NP8W = ((planes_NPW.unsqueeze(2) >> place_81) & 1) << bit_P11
    return bits_NP8W.sum(1, dtype=torch.uint8).flatten(1)[:, :width]


def _shifts(bits: int, device: torch.device) -> tuple[Tensor, Tensor]:
    """Return the position of each plane in a code, and that of each code in a byte."""
    positions = torch.arange(8, dtype=torch.uint8, device=device)
    return positions[:bits, None, None], positions[:, None]
