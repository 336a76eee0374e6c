"""SIMD vectors of 16 numbers for Numba, whose own vectorizer finds neither transpositions nor packed bits.

They are LLVM's portable vectors: one register with AVX-512, two with AVX2, four with NEON. Each arithmetic operator
rounds once in each lane, as the scalar one does. The functions work only in compiled code, on contiguous arrays.
Offsets count elements of the flattened array, and nothing checks them.

Numba's cache sees only the file of a kernel. After a change here, delete `__pycache__/kernels.*`.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable
from typing import Any

from llvmlite import ir
from numba import extending, types
from numba.core import cgutils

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
