"""The types in which weights are stored, and rounding to the quantised ones. Does not import torch.

A quantised tensor is cut into blocks of 64 consecutive values. Each block is stored as its codes and one fp32 scale.
NF4 (Dettmers et al., arXiv 2305.14314) has the codes and scales of bitsandbytes, whose kernels compute with them. The
rounding is done here, with correctly rounded operations alone, because replicas need the same bytes whichever version
of that library and whichever device they have.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

Items = npt.NDArray[Any]
"""A flat array as it is stored: of values, or of blocks. bf16 is given as its bits."""
Floats = npt.NDArray[np.float32]
BLOCK = 64
_FOUR_BITS = np.dtype([("codes", "u1", BLOCK // 2), ("scale", "<f4")])
PLAIN: dict[str, np.dtype[Any]] = {"F32": np.dtype("<f4"), "BF16": np.dtype("<u2"), "F16": np.dtype("<f2")}
QUANTIZED = {"NF4": _FOUR_BITS, "FP4": _FOUR_BITS, "INT8": np.dtype([("codes", "i1", BLOCK), ("scale", "<f4")])}
ITEM_TYPES: dict[str, np.dtype[Any]] = {**PLAIN, **QUANTIZED, "U8": np.dtype("u1"), "I64": np.dtype("<i8")}
"""The plain types have the names that safetensors gives them."""
LEVELS = {
    "NF4": np.array(
        [
            *(-1, -0.6961928, -0.52507305, -0.3949175, -0.28444138, -0.18477343, -0.091050036, 0),
            *(0.0795803, 0.1609302, 0.2461123, 0.33791524, 0.44070983, 0.562617, 0.72295684, 1),
        ],
        np.float32,
    ),
    "FP4": (np.outer([1, -1], [0, 0.0625, 8, 12, 4, 6, 2, 3]) / 12).astype(np.float32).ravel(),
}
"""The value of each code, as a share of its block's scale."""
ROUNDED_AT_ONCE = 1024
"""So many blocks stay in the processor's cache while they are compared with all levels."""


def item_count(dtype: str, values: int) -> int:
    """Return the number of items that hold so many values."""
    return -(-values // BLOCK) if dtype in QUANTIZED else values


def stored_bytes(dtype: str, values: int) -> int:
    """Return the number of bytes that hold so many values."""
    return item_count(dtype, values) * ITEM_TYPES[dtype].itemsize


def quantize(values: Floats, dtype: str) -> Items:
    """Return the blocks of a flat array in NF4 or INT8. The last block is filled up with zeros."""
    rows = (np.pad(values, (0, -len(values) % BLOCK)) if len(values) % BLOCK else values).reshape(-1, BLOCK)
    blocks = np.empty(len(rows), QUANTIZED[dtype])
    for first in range(0, len(rows), ROUNDED_AT_ONCE):
        some = rows[first : first + ROUNDED_AT_ONCE]
        out = blocks[first : first + ROUNDED_AT_ONCE]
        largest = np.abs(some).view(np.int32).max(1).view(np.float32)  # their bits have the same order, and are faster
        with np.errstate(invalid="ignore"):  # a value that is not finite lives on in the scale
            shares = some * (np.float32(1) / np.maximum(largest, np.float32(1e-38)))[:, None]
            if dtype == "INT8":
                out["codes"] = np.rint(shares * np.float32(127))
                out["scale"] = largest / np.float32(127)
            else:
                out["codes"] = _nf4_codes(shares)
                out["scale"] = largest
    return blocks


def _nf4_codes(shares: Floats) -> Items:
    """Return the numbers of the nearest levels, two in each byte."""
    levels = LEVELS["NF4"]
    codes = np.zeros(shares.shape, np.uint8)
    for bound in (levels[:-1] + levels[1:]) / np.float32(2):
        codes += (shares > bound).view(np.uint8)
    pairs = codes.view("<u2")
    packed: Items = (pairs << 4 | pairs >> 8).astype(np.uint8)
    return packed


def to_floats(items: Items, dtype: str) -> Floats:
    """Return the values of items of any type, as a flat fp32 array."""
    if dtype == "BF16":
        return np.left_shift(items, 16, dtype=np.uint32).view(np.float32)
    if dtype not in QUANTIZED:
        return items.astype(np.float32, copy=False)
    codes = items["codes"]
    shares = LEVELS[dtype][np.stack((codes >> 4, codes & 15), -1)] if dtype in LEVELS else codes
    values: Floats = (shares.reshape(-1, BLOCK) * items["scale"][:, None]).ravel()
    return values
