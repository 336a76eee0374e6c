"""The types in which weights are stored, and rounding to the quantised ones. Does not import torch.

A quantised tensor is cut into blocks of 64 consecutive values. Each block is stored as its codes and one fp32 scale.
NF4 (Dettmers et al., arXiv 2305.14314) has the codes and scales of bitsandbytes, whose kernels compute with them. The
rounding is done here, with correctly rounded operations alone, because replicas need the same bytes whichever version
of that library and whichever device they have.

An INT6 block has a scale and an offset instead, both in bf16. The offset shifts the levels so that one of them meets
the block's most sensitive value; `column_sensitivities` says which that is.

Matrices that are published quantised are held in such blocks, too, with their own codes. Where the format needs it, a
block has a scale for each half (G32), or zero points (Z).
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, cast

import numpy as np
import numpy.typing as npt

Items = npt.NDArray[Any]
"""A flat array as it is stored: of values, or of blocks. bf16 is given as its bits."""
Floats = npt.NDArray[np.float32]
BLOCK = 64
HALF_BLOCK = BLOCK // 2
TRANSPOSED = "MXFP4T"
"""The type of a tensor [experts, inputs, outputs] whose blocks are those of the matrices [outputs, inputs] in MXFP4."""
_FOUR_BITS = np.dtype([("codes", "u1", HALF_BLOCK), ("scale", "<f4")])
_MXFP4 = np.dtype([("codes", "u1", HALF_BLOCK), ("scale", "u1", (2,))])
_CODES = {"FP8": ("u1", BLOCK), "INT8": ("i1", BLOCK), "INT4": ("u1", HALF_BLOCK)}
PLAIN: dict[str, np.dtype[Any]] = {"F32": np.dtype("<f4"), "BF16": np.dtype("<u2"), "F16": np.dtype("<f2")}
SCALED: dict[str, np.dtype[Any]] = {"MXFP4": _MXFP4, TRANSPOSED: _MXFP4} | {
    f"{kind}{halves}{zeros}": np.dtype(
        [("codes", *codes), ("scale", "<f4", shape), *[("zero", "i1", shape)] * len(zeros)]
    )
    for kind, codes in _CODES.items()
    for halves, shape in (("", ()), ("G32", (2,)))
    for zeros in (("",) if kind == "FP8" else ("", "Z"))
}
"""The blocks that published matrices can have."""
QUANTIZED: dict[str, np.dtype[Any]] = {
    "NF4": _FOUR_BITS,
    "FP4": _FOUR_BITS,
    "INT6": np.dtype([("codes", "i1", BLOCK * 3 // 4), ("scale", "<i2"), ("offset", "<i2")]),
    **SCALED,
}
_PARTS = {"U8": "u1", "I8": "i1", "F8_E4M3": "u1", "F8_E8M0": "u1", "I32": "<i4", "I64": "<i8"}
ITEM_TYPES: dict[str, np.dtype[Any]] = {
    **PLAIN,
    **QUANTIZED,
    **{name: np.dtype(code) for name, code in _PARTS.items()},
}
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
"""This many blocks stay in the CPU's cache while they are compared with all levels."""


def _e4m3() -> Floats:
    """Return the values of FP8 with 4 bits of exponent, 3 of mantissa, and no infinities."""
    exponent, mantissa = np.divmod(np.arange(128), 8)
    sizes = np.where(exponent, (8 + mantissa) * 2.0 ** (exponent - 10), mantissa * 2.0**-9)
    sizes[-1] = np.nan
    return np.concatenate([sizes, -sizes]).astype(np.float32)


def _pairs(levels: npt.ArrayLike) -> Floats:
    """Return the two values of each byte, of which the lower four bits come first."""
    high, low = np.divmod(np.arange(256), 16)
    pairs: Floats = np.asarray(levels, np.float32).ravel()[np.stack((low, high), -1)]
    return pairs


BYTE_VALUES: dict[str, Floats] = {
    "FP8": _e4m3()[:, None],
    "INT8": np.arange(256).astype(np.int8).astype(np.float32)[:, None],
    "INT4": _pairs(np.arange(-8, 8)),
    "MXFP4": _pairs(np.outer([1, -1], [0, 0.5, 1, 1.5, 2, 3, 4, 6])),
}
"""The one or two values that each byte of codes stands for, before its scale."""


def code_kind(dtype: str) -> str:
    """Return the kind of a quantised type's codes, whatever scales they have."""
    return "MXFP4" if dtype == TRANSPOSED else dtype.removesuffix("Z").removesuffix("G32")


def block_type(kind: str, group: int, *, has_zeros: bool) -> str:
    """Return the type that holds codes whose scale changes after `group` values. It is F32 if no blocks can."""
    if kind == "MXFP4":
        return kind
    if group % HALF_BLOCK:
        return "F32"
    halves = "G32" if group % BLOCK else ""
    zeros = "Z" if has_zeros else ""
    return f"{kind}{halves}{zeros}"


def powers_of_two(exponents: Items) -> Floats:
    """Return the scales of the Microscaling formats, which are stored as the exponent of an fp32 value."""
    return np.left_shift(exponents, 23, dtype=np.uint32).view(np.float32)


def item_count(dtype: str, values: int) -> int:
    """Return the number of items that hold this many values."""
    return -(-values // BLOCK) if dtype in QUANTIZED else values


def stored_bytes(dtype: str, values: int) -> int:
    """Return the number of bytes that hold this many values."""
    return item_count(dtype, values) * ITEM_TYPES[dtype].itemsize


def column_sensitivities(pieces: Iterable[Floats], width: int) -> Items:
    """Return a number for each column of a matrix, whose rows are given some at a time. A higher one needs more bits.

    A few inputs of a trained matrix are thousands of times as large as the others (massive activations; Sun et al.,
    arXiv 2402.17762), and multiply their columns' rounding errors. Such a column has a few huge weights among tiny
    ones, so the number grows with the ratio of its largest magnitude to their geometric mean. A float's bits stand in
    for its logarithm, since sums of integers are the same in any order.
    """
    largest = np.zeros(width, np.int64)
    total = np.zeros(width, np.int64)
    rows = 0
    for values in pieces:
        logarithms = np.abs(values).view(np.int32).reshape(-1, width)
        largest = np.maximum(largest, logarithms.max(0))
        total += logarithms.sum(0, dtype=np.int64)
        rows += len(logarithms)
    return largest * rows - total


def quantize(values: Floats, dtype: str, sensitivities: Items | None = None) -> Items:
    """Return the blocks of a flat array in NF4, INT6 or INT8. The last block is filled up with zeros.

    Args:
        values: whole rows of a matrix, if `sensitivities` are given.
        dtype: the type of the blocks.
        sensitivities: those of the matrix's columns. Only INT6 uses them.
    """
    rows = (np.pad(values, (0, -len(values) % BLOCK)) if len(values) % BLOCK else values).reshape(-1, BLOCK)
    if dtype == "INT6":
        return _int6_blocks(rows, np.zeros(1) if sensitivities is None else sensitivities)
    blocks = np.empty(len(rows), QUANTIZED[dtype])
    for first in range(0, len(rows), ROUNDED_AT_ONCE):
        some = rows[first : first + ROUNDED_AT_ONCE]
        out = blocks[first : first + ROUNDED_AT_ONCE]
        largest = np.abs(some).view(np.int32).max(1).view(np.float32)  # their bits have the same order, and are faster
        with np.errstate(invalid="ignore"):  # a value that is not finite lives on in the scale
            shares = cast(Floats, some * (np.float32(1) / np.maximum(largest, np.float32(1e-38)))[:, None])
            if dtype == "INT8":
                out["codes"] = np.rint(shares * np.float32(127))
                out["scale"] = largest / np.float32(127)
            else:
                out["codes"] = _nf4_codes(shares)
                out["scale"] = largest
    return blocks


def _int6_blocks(rows: Floats, sensitivities: Items) -> Items:
    """Spread 64 levels over each block's range, and shift them by up to half a step onto its most sensitive value."""
    period = np.resize(sensitivities, math.lcm(len(sensitivities), BLOCK)).reshape(-1, BLOCK)
    sensitive = rows[np.arange(len(rows)), np.resize(period.argmax(1), len(rows))]
    blocks = np.empty(len(rows), QUANTIZED["INT6"])
    for first in range(0, len(rows), ROUNDED_AT_ONCE):
        part = slice(first, first + ROUNDED_AT_ONCE)
        out = blocks[part]
        across = rows[part].T.copy()  # numpy is slow at reducing short rows
        lowest = across.min(0)
        with np.errstate(invalid="ignore"):  # a value that is not finite lives on in the scale
            step = np.maximum((across.max(0) - lowest) / np.float32(63), np.float32(2.0**-100))
            out["scale"] = (step.view(np.int32) + 0xFFFF) >> 16  # rounded up, so that the levels span the range
            scale = to_floats(out["scale"].view(np.uint16), "BF16")
            level = np.rint((sensitive[part] - lowest) / scale) - np.float32(32)
            out["offset"] = ((sensitive[part] - level * scale).view(np.int32) + 0x8000) >> 16
            offset = to_floats(out["offset"].view(np.uint16), "BF16")
            levels = np.rint((rows[part] - offset[:, None]) / scale[:, None])
            out["codes"] = _int6_codes(levels.clip(-32, 31, out=levels).astype(np.int8))
    return blocks


def _int6_codes(levels: Items) -> Items:
    """Return 48 bytes for each block. Their upper bits are its first 48 values, and the lower two make up the rest."""
    rest = levels[:, 48:]
    codes: Items = levels[:, :48] << 2 | np.concatenate((rest >> 4, rest >> 2, rest), 1) & 3
    return codes


def _int6_levels(codes: Items) -> Items:
    """Undo `_int6_codes`."""
    low = codes & 3
    return np.concatenate((codes, low[:, :16] << 6 | low[:, 16:32] << 4 | low[:, 32:] << 2), 1) >> 2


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
    kind = code_kind(dtype)
    if kind == "INT6":
        scale, offset = (to_floats(items[name].view(np.uint16), "BF16")[:, None] for name in ("scale", "offset"))
        shifted: Floats = (_int6_levels(codes) * scale + offset).ravel()
        return shifted
    if kind in LEVELS:
        levels = LEVELS[kind][np.stack((codes >> 4, codes & 15), -1)]
    else:
        levels = codes if kind == "INT8" else BYTE_VALUES[kind][codes]
    scales = (powers_of_two(items["scale"]) if kind == "MXFP4" else items["scale"]).reshape(-1, 1)
    levels = levels.reshape(-1, BLOCK // math.prod(items["scale"].shape[1:]))
    if dtype.endswith("Z"):
        levels = levels - items["zero"].reshape(-1, 1).astype(np.float32)
    values: Floats = (levels * scales).ravel()
    return values
