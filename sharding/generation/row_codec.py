"""Turns the rows of a batch into one array for the next stage, and back.

Each row is encoded by itself, so a token's values do not depend on its batch, and the protocol can cut and join arrays
without knowing their format.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from sharding.codecs.dense import DenseCodec
from sharding.codecs.formats import DenseFormat, QuantizedFormat
from sharding.codecs.shared_memory import on_device
from sharding.compression.quantized import QuantizedCodec
from sharding.generation.batch import CODEC_BLOCK, Array


def encode_rows(x_RW: Tensor, bits: int, dtype: str) -> Array:
    """Return bytes with codes of this many bits, or with `bits=0` all values as fp32 or bf16."""
    if not bits:
        return DenseCodec(DenseFormat(dtype), x_RW.dtype).encode(x_RW)[0]
    parts = QuantizedCodec(QuantizedFormat(bits, CODEC_BLOCK), x_RW.dtype).quantize(x_RW)
    rows: Array = torch.cat([part.view(torch.uint8) for part in parts], 1).cpu().numpy()
    return rows


def decode_rows(rows: Array, bits: int, width: int, dtype: torch.dtype, device: str) -> Tensor:
    """Return x_RW, without waiting for the device. Do not write to it."""
    if not bits:
        return on_device(rows, device).view(torch.float32 if rows.dtype == np.float32 else torch.bfloat16).to(dtype)
    format_ = QuantizedFormat(bits, CODEC_BLOCK)
    specs = format_.arrays((width,))
    parts = np.split(rows, np.cumsum([spec.nbytes for spec in specs[:-1]]), 1)
    arrays = tuple(part.copy().view(spec.dtype) for part, spec in zip(parts, specs, strict=True))
    return QuantizedCodec(format_, dtype).decode(arrays, device)
