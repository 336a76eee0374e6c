"""Rounds blocks of 64 values to 16, 8, 4 or 2 bits a value. The same bytes decode to the same bits on every machine.

With 16 bits, the values are bfloat16. With fewer, a block gets random signs and a Hadamard rotation, which makes its
values nearly normal; they are rounded to the levels of Lloyd and Max, and the block's scale removes the bias (Vargaftik
et al., EDEN, arXiv 2108.08842). The bytes are the seed of the signs, a bfloat16 scale for each block, and the codes.

Levels are integers, so the sums that undo the rotation are exact; one multiplication by the scale follows. A block of
zeros stays zero. A block with a value that is not finite decodes to none that is. Any bytes of the right length decode.

Legend: B blocks, M values of a block. Blocks are columns while they are rotated, which numpy does fastest.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from types import ModuleType
from typing import Any

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from actors.steps.averaging.formats import Bytes
from actors.steps.shared.arrays import Float32, sum_of_squares
from sharding.codecs.coefficients.normal_levels import normal_levels
from sharding.codecs.coefficients.table_size import ROW as BLOCK
from sharding.plan.memory import COMPILED_FROM

Signs = npt.NDArray[np.int8]

SEED_BYTES = 8
GROUP = 2064
"""Blocks that are computed together. They fit into a processor's cache; a power of two would transpose slowly."""
PARTS = 8
"""The number of parts into which a group is split for look-ups in tables: their large temporary arrays would be fresh
memory each time."""
LEVEL_UNIT = 4096
"""A level of one standard deviation, as an integer. The sum of 64 levels stays below 2^24."""

# Codes are looked up in steps of 1/512 standard deviations. No value of a block is above 8 of them.
GRID = 512
REACH = 8

SMALLEST_SCALE = 2.0**-110
"""Smaller scales count as 0, because processors can be set to treat subnormal numbers differently."""


def pays_to_compile(parameters: int, bits: int) -> bool:
    """Whether a stage is large enough for `compiled` rounding, which costs time at the start, and memory."""
    return bits < 16 and parameters >= COMPILED_FROM


@cache
def kernels() -> ModuleType:
    """Return the compiled loops. The first call takes seconds, so a participant makes it beside its event loop."""
    from actors.rounding import kernels as compiled_loops

    return compiled_loops


@cache
def why_not_compiled() -> str:
    """Load the `kernels`, and return why that fails; empty if it works. NumPy then takes their place."""
    try:
        kernels()
    except Exception as error:  # Numba, LLVM and a NumPy that is too new for them each have their own
        return f"{type(error).__name__}: {error}"
    return ""


def encoded_size(blocks: int, bits: int) -> int:
    """Return the bytes of this many blocks."""
    return blocks * BLOCK * bits // 8 + (0 if bits == 16 else SEED_BYTES + 2 * blocks)


def encode(x_BM: Float32, bits: int, key: object, *, compiled: bool = False) -> Bytes:
    """Return the bytes of blocks. The errors under different keys are independent; a key is used by its `repr`."""
    if bits == 16:
        return _to_bfloat16(x_BM.reshape(-1))
    data = np.empty(encoded_size(len(x_BM), bits), np.uint8)
    write_seed(data, key)
    scales_B = np.empty(len(x_BM), np.float32)
    round_ = _round_compiled if compiled and not why_not_compiled() else _round_by_numpy
    for blocks, signs, codes in groups(data, len(x_BM), bits):
        round_(x_BM[blocks], signs, bits, codes, scales_B[blocks])
    write_scales(data, scales_B)
    return data


def decode(data: Bytes, bits: int, out_BM: Float32, *, compiled: bool = False) -> None:
    """Write the blocks that bytes of `encoded_size` stand for."""
    if bits == 16:
        out_BM[:] = _from_bfloat16(data).reshape(-1, BLOCK)
        return
    restore = _restore_compiled if compiled and not why_not_compiled() else _restore_by_numpy
    with np.errstate(all="ignore"):  # the caller finds what is not finite
        scales_B = _from_bfloat16(data[SEED_BYTES : SEED_BYTES + 2 * len(out_BM)])
        scales_B[np.abs(scales_B) < SMALLEST_SCALE] = 0
        for blocks, signs, codes in groups(data, len(out_BM), bits):
            restore(codes, signs, bits, scales_B[blocks], out_BM[blocks])


def is_surely_finite(data: Bytes, blocks: int) -> bool:
    """Whether the scales of these blocks are so small that any codes decode to finite values."""
    scales_B = _from_bfloat16(data[SEED_BYTES : SEED_BYTES + 2 * blocks])
    return bool((np.abs(scales_B) < 2.0**100).all())


def write_seed(data: Bytes, key: object) -> None:
    """Begin the bytes of some blocks with the seed of their signs."""
    data[:SEED_BYTES] = np.frombuffer(blake3(repr(key).encode()).digest(length=SEED_BYTES), np.uint8)


def groups(data: Bytes, blocks: int, bits: int) -> Iterator[tuple[slice, Bytes, Bytes]]:
    """Yield for each group its blocks, the bits of its signs [M, B], and the part of `data` with its codes [M, B]."""
    signs = np.frombuffer(blake3(data[:SEED_BYTES].tobytes()).digest(length=blocks * BLOCK // 8), np.uint8)
    signs_B = signs.reshape(blocks, BLOCK // 8)
    codes_B = data[SEED_BYTES + 2 * blocks :].reshape(blocks, BLOCK * bits // 8)
    for first in range(0, blocks, GROUP):
        group = slice(first, min(blocks, first + GROUP))
        yield group, signs_B[group].reshape(-1), codes_B[group].reshape(-1)


def write_scales(data: Bytes, scales_B: Float32) -> None:
    """Put the scales of all blocks into their bytes."""
    data[SEED_BYTES : SEED_BYTES + 2 * len(scales_B)] = _to_bfloat16(scales_B)


def compiled_squares(values: Float32) -> float:
    """Return the sum of the squares in float64, as `sum_of_squares` does but for the order of the additions."""
    if why_not_compiled() or not values.flags.c_contiguous:
        return sum_of_squares(values)
    return float(kernels().sum_of_squares(values))


def _fits_lanes(blocks: int, bits: int) -> bool:
    return bits == 4 and not blocks % kernels().LANES


def _round_compiled(x_BM: Float32, signs: Bytes, bits: int, codes: Bytes, scales_B: Float32) -> None:
    x_BM = np.ascontiguousarray(x_BM)
    if _fits_lanes(len(x_BM), bits):
        kernels().round_lanes(x_BM, signs, _bounds(bits), _levels(bits), GRID, GRID * REACH, codes, scales_B)
        return
    codes_MB = np.empty(x_BM.T.shape, np.uint8)
    kernels().round_group(x_BM, _as_factors(signs), *grid_table(bits), GRID, codes_MB, scales_B)
    codes[:] = _joined(codes_MB.reshape(-1), bits)


def _restore_compiled(codes: Bytes, signs: Bytes, bits: int, scales_B: Float32, out_BM: Float32) -> None:
    if _fits_lanes(len(out_BM), bits):
        kernels().restore_lanes(np.ascontiguousarray(codes), _levels(bits), signs, scales_B, out_BM)
        return
    codes_MB = _unpacked(codes, bits).reshape(BLOCK, -1)
    kernels().restore_group(codes_MB, _levels(bits), _as_factors(signs), scales_B, out_BM)


def _round_by_numpy(x_BM: Float32, signs: Bytes, bits: int, codes: Bytes, scales_B: Float32) -> None:
    y_MB = x_BM.T.copy()
    with np.errstate(all="ignore"):  # blocks that are zero or not finite get their scales at the end
        largest_B = np.maximum(y_MB.max(0), -y_MB.min(0))
        y_MB /= largest_B  # so that no square overflows or vanishes
        y_MB *= _as_factors(signs)
        _rotate(y_MB)
        scales_B[:] = np.where(largest_B == 0, 0, largest_B * (_round(y_MB, bits, codes) / BLOCK))


def _restore_by_numpy(codes: Bytes, signs: Bytes, bits: int, scales_B: Float32, out_BM: Float32) -> None:
    y_MB = np.empty(out_BM.T.shape, np.float32)
    levels = _levels_of_bytes(bits)
    for part, rows in zip(codes.reshape(PARTS, -1), y_MB.reshape(PARTS, -1), strict=True):
        levels.take(part, mode="wrap", out=rows.view(levels.dtype))
    _rotate(y_MB)
    y_MB *= _as_factors(signs)
    y_MB *= scales_B
    out_BM[:] = y_MB.T


def _round(y_MB: Float32, bits: int, codes: Bytes) -> Float32:
    """Write the codes of rotated blocks. Return the factors with which their levels have no bias."""
    code_of, level_of = grid_table(bits)
    squares_B = np.einsum("mb,mb->b", y_MB, y_MB)
    steps_B = GRID / np.sqrt(squares_B / BLOCK)
    products_B = np.zeros_like(squares_B)
    for part, rows in zip(codes.reshape(PARTS, -1), y_MB.reshape(PARTS, -1, len(squares_B)), strict=True):
        places = (rows * steps_B + GRID * REACH).astype(np.intp)
        products_B += np.einsum("mb,mb->b", rows, level_of.take(places, mode="clip"))
        found = code_of.take(places.reshape(-1), mode="clip")
        part[:] = _packed(found, bits)
    factors_B: Float32 = squares_B / products_B
    return factors_B


def _packed(codes: Bytes, bits: int) -> np.ndarray[Any, Any]:
    """Return words whose lowest byte has as many neighbouring codes as fit, the first one in its lowest bits."""
    words = codes.view(f"<u{8 // bits}")
    for joined in range((8 // bits).bit_length() - 1):
        words = words | words >> ((8 - bits) << joined)
    return words


def _joined(codes: Bytes, bits: int) -> Bytes:
    return codes if bits == 8 else _joined(kernels().join_codes(codes, bits), 2 * bits)


def _unpacked(data: Bytes, bits: int) -> Bytes:
    codes: Bytes = data.copy() if bits == 8 else kernels().split_codes(_unpacked(data, 2 * bits), bits)
    return codes


def _as_factors(signs: Bytes) -> Signs:
    """Return 1 or -1 for each bit, as [M, B]."""
    return _signs_of_bytes().take(signs, mode="wrap").view(np.int8).reshape(BLOCK, -1)


@cache
def _signs_of_bytes() -> npt.NDArray[np.uint64]:
    """Return the eight signs of each byte, as one item."""
    signs: Signs = 1 - 2 * np.unpackbits(np.arange(256, dtype=np.uint8)).view(np.int8)
    return signs.view(np.uint64)


def _rotate(x_MB: Float32) -> None:
    """Multiply each column by the Hadamard matrix of 1 and -1. After six passes, the result is back in its place."""
    other_MB = np.empty_like(x_MB)
    half = x_MB.size // 2
    while half >= x_MB.shape[1]:
        pairs = x_MB.reshape(-1, 2, half)
        results = other_MB.reshape(-1, 2, half)
        np.add(pairs[:, 0], pairs[:, 1], out=results[:, 0])
        np.subtract(pairs[:, 0], pairs[:, 1], out=results[:, 1])
        x_MB, other_MB, half = other_MB, x_MB, half // 2


def _to_bfloat16(values: Float32) -> Bytes:
    """Round to the nearest, and to the even one of two."""
    words = values.view(np.uint32)
    rounded = words >> 16
    rounded &= 1
    rounded += 0x7FFF
    rounded += words
    rounded >>= 16
    halves = rounded.astype("<u2")
    halves[np.isnan(values)] = 0x7FC0  # the carry would turn some of them into numbers
    return halves.view(np.uint8)


def _from_bfloat16(data: Bytes) -> Float32:
    words = data.view("<u2").astype(np.uint32)
    words <<= 16
    return words.view(np.float32)


@cache
def _levels(bits: int) -> Float32:
    levels: Float32 = np.rint(LEVEL_UNIT * np.array(normal_levels(bits).levels)).astype(np.float32)
    return levels


@cache
def grid_table(bits: int) -> tuple[Bytes, Float32]:
    """Return code and level of each step of the grid."""
    middles = (np.arange(2 * GRID * REACH) + 0.5) / GRID - REACH
    codes = np.searchsorted(normal_levels(bits).thresholds, middles)
    return codes.astype(np.uint8), _levels(bits)[codes]


@cache
def _bounds(bits: int) -> Float32:
    """Return the first step of the grid that has each code."""
    return np.searchsorted(grid_table(bits)[0], np.arange(1 << bits)).astype(np.float32)


@cache
def _levels_of_bytes(bits: int) -> np.ndarray[Any, Any]:
    """Return the levels of all codes in each byte, as one item."""
    codes = np.arange(256)[:, None] >> np.arange(0, 8, bits) & (1 << bits) - 1
    item = {8: np.float32, 4: np.uint64, 2: np.complex128}[bits]  # only the size matters, since items are copied
    items: np.ndarray[Any, Any] = _levels(bits)[codes].view(item)
    return items.reshape(-1)
