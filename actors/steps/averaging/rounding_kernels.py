"""The inner loops of `rounding.py`, compiled by Numba. They decode to the same bits, several times as fast.

numpy needs about twenty passes over a group. Here, a tile of blocks stays in the first cache from start to end.
Importing this module compiles it, which takes seconds the first time. So only large stages use it.

`round_lanes` and `restore_lanes` take the usual case: 4 bits, and blocks in sixteens. They give the same bytes and
values as `round_group` and `restore_group`, which take any group.

Legend: B blocks of a group, M values of a block, T blocks of a tile.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import numpy.typing as npt
from llvmlite import ir
from numba import extending, types
from numba.core import cgutils

from actors.steps.averaging import rounding_kernels as lanes
from actors.steps.shared.arrays import Float32
from sharding.codecs.coefficients.table_size import ROW as BLOCK
from sharding.compiled_loops import compiled

# SIMD vectors of 16 numbers for Numba, whose own vectorizer finds neither transpositions nor packed bits.
#
# They are LLVM's portable vectors: one register with AVX-512, two with AVX2, four with NEON. Each arithmetic operator
# rounds once in each lane, as the scalar one does. The functions work only in compiled code, on contiguous arrays.
# Offsets count elements of the flattened array, and nothing checks them.
#
# Numba's cache sees only the file of a kernel. After a change here, delete `__pycache__/rounding_kernels.*`.


LANES = 16
_INT = ir.IntType(32)
_INTS = ir.VectorType(_INT, LANES)
_FLOATS = ir.VectorType(ir.FloatType(), LANES)
_numba: Any = extending


class _Lanes(types.Type):
    """Numba's type for a vector."""

    def __init__(self, vector: Any) -> None:
        self.vector = vector
        super().__init__(f"Lanes({vector})")


_numba.register_model(_Lanes)(lambda manager, lanes: _numba.models.PrimitiveModel(manager, lanes, lanes.vector))
FLOATS = _Lanes(_FLOATS)
INTS = _Lanes(_INTS)


def _intrinsic(result: Any) -> Callable[[Callable[..., Any]], Any]:
    """Make a function that emits LLVM's instructions callable. It gets a builder, and a pointer for each array."""

    def declare(emit: Callable[..., Any]) -> Any:
        def generate(context: Any, builder: Any, signature: Any, packed: Any) -> Any:
            values = cgutils.unpack_tuple(builder, packed[0])  # type: ignore[no-untyped-call]
            for place, kind in enumerate(signature.args[0]):
                if isinstance(kind, types.Array):
                    values[place] = context.make_array(kind)(context, builder, values[place]).data
            return emit(builder, *values) or context.get_dummy_value()

        def typed(context: Any, *kinds: Any) -> Any:
            return result(types.StarArgTuple.from_types(kinds)), generate  # type: ignore[no-untyped-call]

        return _numba.intrinsic(typed)

    return declare


def _define_operator(function: Callable[..., Any], instruction: str) -> None:
    emit = _intrinsic(FLOATS)(lambda builder, a, b: getattr(builder, instruction)(a, b))
    _numba.overload(function)(lambda a, b: (lambda a, b: emit(a, b)) if a == b == FLOATS else None)


_define_operator(operator.add, "fadd")
_define_operator(operator.sub, "fsub")
_define_operator(operator.mul, "fmul")
_define_operator(operator.truediv, "fdiv")


def _constant(numbers: Iterable[int]) -> Any:
    listed = list(numbers)
    return ir.Constant(ir.VectorType(_INT, len(listed)), listed)


def _load(builder: Any, array: Any, offset: Any, kind: Any) -> Any:
    return builder.load(builder.bitcast(builder.gep(array, [offset]), kind.as_pointer()), align=1)


def _store(builder: Any, array: Any, offset: Any, value: Any) -> None:
    builder.store(value, builder.bitcast(builder.gep(array, [offset]), value.type.as_pointer()), align=1)


def _of_lanes(builder: Any, kind: Any, values: Iterable[Any]) -> Any:
    vector = ir.Constant(kind, ir.Undefined)
    for lane, value in enumerate(values):
        vector = builder.insert_element(vector, value, _INT(lane))
    return vector


@_intrinsic(FLOATS)
def load(builder: Any, array: Any, offset: Any) -> Any:
    """Return neighbouring values of a float32 array."""
    return _load(builder, array, offset, _FLOATS)


@_intrinsic(types.void)
def store(builder: Any, array: Any, offset: Any, values: Any) -> None:
    """Write them."""
    _store(builder, array, offset, values)


@_intrinsic(types.void)
def prefetch(builder: Any, array: Any, offset: Any) -> None:
    """Begin to fetch a cache line. The offset may lie beyond the array."""
    address = builder.bitcast(builder.gep(array, [offset]), ir.IntType(8).as_pointer())
    kind = ir.FunctionType(ir.VoidType(), [address.type, _INT, _INT, _INT])
    options = [_INT(0), _INT(3), _INT(1)]  # for reading, into all caches, as data
    builder.call(builder.module.declare_intrinsic("llvm.prefetch.p0", fnty=kind), [address, *options])


@_intrinsic(FLOATS)
def broadcast(builder: Any, value: Any) -> Any:
    """Return a float32 in all lanes."""
    return _of_lanes(builder, _FLOATS, [value] * LANES)


@_intrinsic(FLOATS)
def sqrt(builder: Any, values: Any) -> Any:
    """Return the correctly rounded square roots."""
    function = builder.module.declare_intrinsic(f"llvm.sqrt.v{LANES}f32", fnty=ir.FunctionType(_FLOATS, [_FLOATS]))
    return builder.call(function, [values])


@_intrinsic(FLOATS)
def larger_magnitude(builder: Any, largest: Any, values: Any) -> Any:
    """Return max(largest, |values|). Their bits are compared, so NaN is the largest of all."""
    before = builder.bitcast(largest, _INTS)
    magnitudes = builder.and_(builder.bitcast(values, _INTS), _constant([0x7FFFFFFF] * LANES))
    return builder.bitcast(builder.select(builder.icmp_signed(">", magnitudes, before), magnitudes, before), _FLOATS)


@_intrinsic(FLOATS)
def with_signs(builder: Any, values: Any, signs: Any, offset: Any) -> Any:
    """Negate the lanes whose bit is set in two bytes of `signs`. The highest bit of a byte comes first."""
    word = builder.zext(_load(builder, signs, offset, ir.IntType(LANES)), _INT)
    shifts = _constant(31 - (lane ^ 7) for lane in range(LANES))
    highest = builder.shl(_of_lanes(builder, _INTS, [word] * LANES), shifts)
    flips = builder.and_(highest, _constant([1 << 31] * LANES))
    return builder.bitcast(builder.xor(builder.bitcast(values, _INTS), flips), _FLOATS)


@_intrinsic(types.void)
def transpose(builder: Any, source: Any, first: Any, stride: Any, target: Any, to: Any, to_stride: Any) -> None:
    """Copy a square of 16 rows, which begin at `first` and are `stride` apart, to such a square of columns.

    The loads put squares of 4 by 4 in their places, so no shuffle leaves a quarter of a vector. Others are slow.
    """

    def offset(start: Any, step: Any, row: int, column: int) -> Any:
        return builder.add(builder.add(start, builder.mul(step, step.type(row))), start.type(column))

    def joined(left: Any, right: Any) -> Any:
        return builder.shuffle_vector(left, right, _constant(range(2 * left.type.count)))

    def in_quarters(left: Any, right: Any, taken: tuple[int, ...]) -> Any:
        mask = _constant(quarter + lane % 4 + lane // 4 * LANES for quarter in range(0, LANES, 4) for lane in taken)
        return builder.shuffle_vector(left, right, mask)

    four = ir.VectorType(ir.FloatType(), 4)
    for column in range(0, LANES, 4):
        pieces = [_load(builder, source, offset(first, stride, row, column), four) for row in range(LANES)]
        a, b, c, d = (joined(joined(*pieces[row:8:4]), joined(*pieces[8 + row :: 4])) for row in range(4))
        for pair, zipped in enumerate(((0, 4, 1, 5), (2, 6, 3, 7))):
            upper = in_quarters(a, b, zipped)
            lower = in_quarters(c, d, zipped)
            for half, taken in enumerate(((0, 1, 4, 5), (2, 3, 6, 7))):
                place = offset(to, to_stride, column + 2 * pair + half, 0)
                _store(builder, target, place, in_quarters(upper, lower, taken))


def _take(builder: Any, table: Any, lanes: Iterable[int], places: Any) -> Any:
    """Return for each place, modulo 8, one of these eight lanes of a table.

    It works in halves. LLVM then finds AVX2's permutation of eight lanes, instead of loading each value alone.
    """
    eight = builder.shuffle_vector(table, table, _constant(lanes))
    places = builder.and_(places, _constant([7] * LANES))
    halves = []
    for first in (0, 8):
        half = builder.shuffle_vector(places, places, _constant(range(first, first + 8)))
        taken = [builder.extract_element(eight, builder.extract_element(half, _INT(lane))) for lane in range(8)]
        halves.append(_of_lanes(builder, eight.type, taken))
    return builder.shuffle_vector(*halves, _constant(range(LANES)))


@_intrinsic(FLOATS)
def look_up(builder: Any, table: Any, codes: Any) -> Any:
    """Return the table's lane for each code from 0 to 15."""
    is_high = builder.icmp_signed(">", codes, _constant([7] * LANES))
    return builder.select(is_high, _take(builder, table, range(8, 16), codes), _take(builder, table, range(8), codes))


@_intrinsic(INTS)
def search(builder: Any, bounds: Any, values: Any) -> Any:
    """Return for each value the last lane of the ascending `bounds` that it reaches; 0 if none, or for NaN."""
    found = _constant([0] * LANES)
    for step in (8, 4, 2, 1):  # each finds one bit, the highest first
        middles = [(2 * higher + 1) * step % LANES for higher in range(8)]
        is_above = builder.fcmp_ordered(">=", values, _take(builder, bounds, middles, found))
        found = builder.add(builder.add(found, found), builder.zext(is_above, _INTS))
    return found


@_intrinsic(INTS)
def load_nibbles(builder: Any, data: Any, offset: Any) -> Any:
    """Return the codes of 4 bits in eight bytes, the lower half of a byte first."""
    words = _load(builder, data, offset, ir.VectorType(_INT, 2))
    spread = builder.shuffle_vector(words, words, _constant(lane // 8 for lane in range(LANES)))
    shifted = builder.lshr(spread, _constant(lane % 8 * 4 for lane in range(LANES)))
    return builder.and_(shifted, _constant([15] * LANES))


@_intrinsic(types.void)
def store_nibbles(builder: Any, data: Any, offset: Any, codes: Any) -> None:
    """Write them."""
    pairs = builder.bitcast(codes, ir.VectorType(ir.IntType(64), LANES // 2))
    joined = builder.or_(pairs, builder.lshr(pairs, ir.Constant(pairs.type, [28] * (LANES // 2))))
    _store(builder, data, offset, builder.trunc(joined, ir.VectorType(ir.IntType(8), LANES // 2)))


# The inner loops of `rounding.py`, compiled by Numba. They decode to the same bits, several times as fast.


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
    """Return it as computed in float64, in any order."""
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
