"""Sends a tensor as integers of 8 or 4 bits, with a range and an offset for each block of neighbouring values.

Legend: R rows (all dimensions before the last), N blocks of a row, S values of a block.
"""

from __future__ import annotations

import torch
from torch import Tensor

from sharding.codecs.base import NOTHING, Arrays, Codec, Known, check_arrays
from sharding.codecs.coefficients.fixed_random import fixed_dither
from sharding.codecs.formats import QuantizedFormat
from sharding.codecs.shared_memory import on_device, to_arrays

MARGIN = 1 + 2**-7
"""Ranges are this much wider than the values, so that their rounding and that of the offset cannot push a code out of
its integers. Codes therefore need no clamping without dither."""
SMALLEST_RANGE = 1e-30
"""Narrower blocks get inaccurate codes instead of a division by zero."""
OFFSETS = 255
"""An offset is a multiple of 1/255 of the block's range."""


class QuantizedCodec(Codec):
    """Asymmetric quantisation: a block's levels lie between its smallest and its largest value, and include zero.

    A value is `range * (code / levels - offset / 255)`. With few bits, the error is much smaller than that of levels
    which are symmetric around zero. With 8 bits, zeros stay exactly zero. A block that contains NaN or an infinite
    value has no finite values after decoding, so a training run that diverges is noticed.

    Args:
        format_: of the messages.
        dtype: type of the decoded tensors.
        dither: add noise before rounding, which the receiver subtracts again (Schuchman, 1964). It depends on the
            position in the sequence, so the errors of similar tokens cancel in the gradient of a weight.
    """

    def __init__(self, format_: QuantizedFormat, dtype: torch.dtype, *, dither: bool = False) -> None:
        self.format = format_
        self._dtype = dtype
        self._dither = dither
        self._levels = (1 << format_.bits) - 1

    def encode(self, tensor: Tensor, known: Known = NOTHING) -> Arrays:
        """Return codes, ranges and offsets. They are computed on the tensor's device."""
        return to_arrays(self.quantize(tensor))

    def quantize(self, tensor: Tensor) -> tuple[Tensor, ...]:
        """Return the codes, ranges and offsets of a tensor, as tensors that stay on its device."""
        *rows, width = tensor.shape
        x_RNS = tensor.detach().float().reshape(-1, self.format.blocks(width), width // self.format.blocks(width))
        low_RN1 = x_RNS.amin(-1, keepdim=True).clamp_(max=0)
        high_RN1 = x_RNS.amax(-1, keepdim=True).clamp_(min=0)
        range_RN1 = ((high_RN1 - low_RN1) * MARGIN).bfloat16()
        per_value_RN1 = range_RN1.float().clamp_(min=SMALLEST_RANGE).reciprocal_()
        offset_RN1 = (low_RN1 * per_value_RN1 * -OFFSETS).round_()
        codes_RNS = x_RNS * (per_value_RN1 * self._levels)
        codes_RNS += offset_RN1 * (self._levels / OFFSETS) + 0.5  # the conversion to integers rounds down
        if self._dither:
            codes_RNS.view(tensor.shape).add_(fixed_dither(rows[-1], width, tensor.device)).clamp_(0, self._levels)
        codes = codes_RNS.to(torch.uint8).reshape(*rows, width)
        if self.format.bits == 4:
            first, second = codes.chunk(2, dim=-1)
            codes = first | (second << 4)
        blocks = (*rows, -1)
        ranges = range_RN1.reshape(blocks).view(torch.uint16)
        return codes, ranges, offset_RN1.to(torch.uint8).reshape(blocks)

    def decode(self, arrays: Arrays, device: str = "cpu", known: Known = NOTHING) -> Tensor:
        """Return the tensor, computed on `device`. Raises ValueError when this codec cannot have made the arrays."""
        check_arrays(self.format, arrays)
        codes, ranges, offsets = (on_device(array, device) for array in arrays)
        if self.format.bits == 4:
            codes = torch.cat((codes & 15, codes >> 4), dim=-1)
        range_RN1 = ranges.view(torch.bfloat16).float().unsqueeze(-1)
        x_RNS = codes.reshape(*ranges.shape, -1).float()
        if self._dither:
            x_RNS.view(codes.shape).sub_(fixed_dither(codes.shape[-2], codes.shape[-1], codes.device))
        x_RNS -= offsets.unsqueeze(-1).float() * (self._levels / OFFSETS)
        x_RNS *= range_RN1 / self._levels
        return x_RNS.reshape(codes.shape).to(self._dtype)
