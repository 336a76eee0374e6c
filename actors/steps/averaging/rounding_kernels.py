"""The inner loops of `rounding.py`, compiled by Numba. They decode to the same bits, several times as fast.

numpy needs about twenty passes over a group. Here, a tile of blocks stays in the first cache from start to end.
Importing this module compiles it, which takes seconds the first time. So only large stages use it.

Legend: B blocks of a group, M values of a block, T blocks of a tile.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, TypeVar, cast

import numba
import numpy as np
import numpy.typing as npt

from actors.steps.core.arrays import Float32
from sharding.codecs.coefficients.table_size import ROW as BLOCK

TILE = 64
Bytes = npt.NDArray[np.uint8]
Kernel = TypeVar("Kernel", bound=Callable[..., Any])


def _compiled(signature: str) -> Callable[[Kernel], Kernel]:
    def compile_(kernel: Kernel) -> Kernel:
        options: dict[str, Any] = {"nogil": True, "error_model": "numpy"}
        # Numba raises whatever unpickling a cut file does, and other errors where no cache can be written.
        with contextlib.suppress(Exception):
            return cast(Kernel, numba.njit(signature, cache=True, **options)(kernel))
        with contextlib.suppress(Exception):
            numba.njit(cache=True, **options)(kernel).recompile()  # this empties its cache, so the next start has one
            return cast(Kernel, numba.njit(signature, cache=True, **options)(kernel))
        return cast(Kernel, numba.njit(signature, **options)(kernel))

    return compile_


@_compiled("void(f4[::1])")
def _rotate(tile: Float32) -> None:
    """Two of the six passes are made at once."""
    for quarter in (TILE, 4 * TILE, 16 * TILE):
        for start in range(0, BLOCK * TILE, 4 * quarter):
            a = tile[start:]
            b = a[quarter:]
            c = b[quarter:]
            d = c[quarter:]
            for i in range(quarter):
                low_sum = a[i] + b[i]
                low_difference = a[i] - b[i]
                high_sum = c[i] + d[i]
                high_difference = c[i] - d[i]
                a[i] = low_sum + high_sum
                b[i] = low_difference + high_difference
                c[i] = low_sum - high_sum
                d[i] = low_difference - high_difference


@_compiled("void(Array(f4, 2, 'C', True), i1[:, ::1], u1[::1], f4[::1], f4, u1[:, ::1], f4[::1])")
def round_group(
    x_BM: Float32,
    signs_MB: npt.NDArray[np.int8],
    code_of: Bytes,
    level_of: Float32,
    grid: float,
    codes_MB: Bytes,
    scales_B: Float32,
) -> None:
    """Write the code of each value, and the scale of each block."""
    tile = np.zeros(BLOCK * TILE, np.float32)
    y_MT = tile.reshape(BLOCK, TILE)
    largest_T = np.empty(TILE, np.float32)
    squares_T = np.empty(TILE, np.float32)
    products_T = np.empty(TILE, np.float32)
    steps_T = np.empty(TILE, np.float32)
    places_T = np.empty(TILE, np.uint32)
    middle = np.float32(len(code_of) // 2)
    last = np.float32(len(code_of) - 1)
    for first in range(0, len(x_BM), TILE):
        x_TM = x_BM[first : first + TILE]
        count = len(x_TM)
        for t in range(count):
            largest_T[t] = squares_T[t] = products_T[t] = 0
            for m in range(BLOCK):
                y_MT[m, t] = x_TM[t, m]
        for m in range(BLOCK):
            for t in range(count):
                largest_T[t] = np.maximum(largest_T[t], abs(y_MT[m, t]))
        for m in range(BLOCK):
            signs_T = signs_MB[m, first:]
            for t in range(count):
                y_MT[m, t] = y_MT[m, t] / largest_T[t] * np.float32(signs_T[t])
                squares_T[t] += y_MT[m, t] * y_MT[m, t]
        _rotate(tile)
        for t in range(count):
            steps_T[t] = grid / np.sqrt(squares_T[t])
        for m in range(BLOCK):
            for t in range(count):
                place = y_MT[m, t] * steps_T[t] + middle
                places_T[t] = np.int32(min(place, last) if place > 0 else np.float32(0))  # also if it is no number
            codes_T = codes_MB[m, first:]
            for t in range(count):
                codes_T[t] = code_of[places_T[t]]
                products_T[t] += y_MT[m, t] * level_of[places_T[t]]
        for t in range(count):
            scales_B[first + t] = largest_T[t] * (squares_T[t] / products_T[t]) if largest_T[t] else 0


@_compiled("void(u1[:, ::1], f4[::1], i1[:, ::1], f4[::1], f4[:, ::1])")
def restore_group(
    codes_MB: Bytes, levels: Float32, signs_MB: npt.NDArray[np.int8], scales_B: Float32, out_BM: Float32
) -> None:
    """Write the blocks that codes and scales stand for."""
    tile = np.zeros(BLOCK * TILE, np.float32)
    y_MT = tile.reshape(BLOCK, TILE)
    for first in range(0, len(out_BM), TILE):
        out_TM = out_BM[first : first + TILE]
        scales_T = scales_B[first:]
        count = len(out_TM)
        for m in range(BLOCK):
            codes_T = codes_MB[m, first:]
            for t in range(count):
                y_MT[m, t] = levels[codes_T[t]]
        _rotate(tile)
        for m in range(BLOCK):
            signs_T = signs_MB[m, first:]
            for t in range(count):
                y_MT[m, t] = y_MT[m, t] * np.float32(signs_T[t]) * scales_T[t]
        for t in range(count):
            for m in range(BLOCK):
                out_TM[t, m] = y_MT[m, t]


@_compiled("u1[::1](Array(u1, 1, 'C', True), u1)")
def split_codes(pairs: Bytes, bits: int) -> Bytes:
    """Return each byte's two codes of this many bits, the lower one first."""
    codes = np.empty(2 * len(pairs), np.uint8)
    for i in range(len(pairs)):
        codes[2 * i] = pairs[i] & (15 if bits == 4 else 3)
        codes[2 * i + 1] = pairs[i] >> 4 if bits == 4 else pairs[i] >> 2
    return codes


@_compiled("u1[::1](u1[::1], u1)")
def join_codes(codes: Bytes, bits: int) -> Bytes:
    """Undo `split_codes`."""
    pairs = np.empty(len(codes) // 2, np.uint8)
    for i in range(len(pairs)):
        pairs[i] = codes[2 * i] | (codes[2 * i + 1] << 4 if bits == 4 else codes[2 * i + 1] << 2)
    return pairs
