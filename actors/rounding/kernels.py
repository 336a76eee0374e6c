"""The inner loops of `blocks.py`, compiled by Numba. They decode to the same bits, several times as fast.

numpy needs about twenty passes over a group. Here, a tile of blocks stays in the first cache from start to end.
Importing this module compiles it, which takes seconds the first time. So only large stages use it.

`round_lanes` and `restore_lanes` take the usual case: 4 bits, and blocks in sixteens. They give the same bytes and
values as `round_group` and `restore_group`, which take any group.

Legend: B blocks of a group, M values of a block, T blocks of a tile.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from actors.rounding import lanes
from actors.rounding.lanes import LANES
from actors.steps.shared.arrays import Float32
from sharding.codecs.coefficients.table_size import ROW as BLOCK
from sharding.compiled_loops import compiled

TILE = 64
Bytes = npt.NDArray[np.uint8]


@compiled("void(f4[::1])")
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


@compiled("void(Array(f4, 2, 'C', True), i1[:, ::1], u1[::1], f4[::1], f4, u1[:, ::1], f4[::1])")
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


@compiled("void(u1[:, ::1], f4[::1], i1[:, ::1], f4[::1], f4[:, ::1])")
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


@compiled("u1[::1](Array(u1, 1, 'C', True), u1)")
def split_codes(pairs: Bytes, bits: int) -> Bytes:
    """Return each byte's two codes of this many bits, the lower one first."""
    codes = np.empty(2 * len(pairs), np.uint8)
    for i in range(len(pairs)):
        codes[2 * i] = pairs[i] & (15 if bits == 4 else 3)
        codes[2 * i + 1] = pairs[i] >> 4 if bits == 4 else pairs[i] >> 2
    return codes


@compiled("u1[::1](u1[::1], u1)")
def join_codes(codes: Bytes, bits: int) -> Bytes:
    """Undo `split_codes`."""
    pairs = np.empty(len(codes) // 2, np.uint8)
    for i in range(len(pairs)):
        pairs[i] = codes[2 * i] | (codes[2 * i + 1] << 4 if bits == 4 else codes[2 * i + 1] << 2)
    return pairs


@compiled("f8(Array(f4, 1, 'C', True))", fastmath={"reassoc"})
def sum_of_squares(values: Float32) -> float:
    """Return the sum of the squares of the values, computed in float64 and in any order."""
    total = 0.0
    for i in range(len(values)):
        total += np.float64(values[i]) * np.float64(values[i])
    return total


@compiled("f4[::1]()")
def _new_tile() -> Float32:
    """Return room for one block in each lane. It begins on a cache line, so that no vector lies in two."""
    room = np.empty((BLOCK + 1) * LANES, np.float32)
    return room[-np.int64(room.ctypes.data // 4) % LANES :]


@compiled("void(f4[::1])")
def _rotate_lanes(tile: Float32) -> None:
    """The sums have the order of `_rotate`."""
    for quarter in (LANES, 4 * LANES, 16 * LANES):
        for number in range(0, BLOCK * LANES // 4, LANES):
            within = number & (quarter - 1)
            at = 4 * (number - within) + within
            a = lanes.load(tile, at)
            b = lanes.load(tile, at + quarter)
            c = lanes.load(tile, at + 2 * quarter)
            d = lanes.load(tile, at + 3 * quarter)
            lanes.store(tile, at, (a + b) + (c + d))
            lanes.store(tile, at + quarter, (a - b) + (c - d))
            lanes.store(tile, at + 2 * quarter, (a + b) - (c + d))
            lanes.store(tile, at + 3 * quarter, (a - b) - (c - d))


@compiled("void(Array(f4, 2, 'C', True), Array(u1, 1, 'C', True), f4[::1], f4[::1], f4, f4, u1[::1], f4[::1])")
def round_lanes(
    x_BM: Float32,
    signs: Bytes,
    bounds: Float32,
    levels: Float32,
    grid: float,
    middle: float,
    nibbles: Bytes,
    scales_B: Float32,
) -> None:
    """Write the code of each value into half a byte, and the scale of each block.

    Args:
        signs: a bit for each value, in the order [M, B] that the codes have too.
        bounds: for each of 16 codes, the place on the grid where it begins.
        grid: the places in a standard deviation.
        middle: the place of zero.
    """
    blocks = len(x_BM)
    tile = _new_tile()
    zeros = lanes.broadcast(np.float32(0))
    all_bounds = lanes.load(bounds, 0)
    all_levels = lanes.load(levels, 0)
    for first in range(0, blocks, LANES):
        for m in range(0, BLOCK, LANES):
            lanes.transpose(x_BM, first * BLOCK + m, BLOCK, tile, m * LANES, LANES)
        largest = zeros
        for m in range(BLOCK):
            largest = lanes.larger_magnitude(largest, lanes.load(tile, m * LANES))
        squares = zeros
        for m in range(BLOCK):
            y = lanes.with_signs(lanes.load(tile, m * LANES) / largest, signs, (m * blocks + first) >> 3)
            lanes.store(tile, m * LANES, y)
            squares = squares + y * y
        _rotate_lanes(tile)
        steps = lanes.broadcast(grid) / lanes.sqrt(squares)
        products = zeros
        for m in range(BLOCK):
            y = lanes.load(tile, m * LANES)
            lanes.prefetch(x_BM, (first + LANES) * BLOCK + m * LANES)  # a processor does not look beyond a page
            codes = lanes.search(all_bounds, y * steps + lanes.broadcast(middle))
            lanes.store_nibbles(nibbles, (m * blocks + first) >> 1, codes)
            products = products + y * lanes.look_up(all_levels, codes)
        lanes.store(scales_B, first, largest * (squares / products))
        lanes.store(tile, 0, largest)
        for t in range(LANES):
            if tile[t] == 0:
                scales_B[first + t] = 0


@compiled("void(Array(u1, 1, 'C', True), f4[::1], Array(u1, 1, 'C', True), f4[::1], f4[:, ::1])")
def restore_lanes(nibbles: Bytes, levels: Float32, signs: Bytes, scales_B: Float32, out_BM: Float32) -> None:
    """Undo `round_lanes`."""
    blocks = len(out_BM)
    tile = _new_tile()
    all_levels = lanes.load(levels, 0)
    for first in range(0, blocks, LANES):
        for m in range(BLOCK):
            lanes.prefetch(out_BM, (first + LANES) * BLOCK + m * LANES)
            codes = lanes.load_nibbles(nibbles, (m * blocks + first) >> 1)
            lanes.store(tile, m * LANES, lanes.look_up(all_levels, codes))
        _rotate_lanes(tile)
        scales = lanes.load(scales_B, first)
        for m in range(BLOCK):
            y = lanes.with_signs(lanes.load(tile, m * LANES), signs, (m * blocks + first) >> 3)
            lanes.store(tile, m * LANES, y * scales)
        for m in range(0, BLOCK, LANES):
            lanes.transpose(tile, m * LANES, LANES, out_BM, first * BLOCK + m, BLOCK)
