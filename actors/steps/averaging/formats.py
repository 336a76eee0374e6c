"""How a vector is cut into chunks, and as which array a chunk travels between replicas: exact, or rounded.

The arrays of the finished chunks are the average. Its hashes are theirs, and a replica that is behind fetches them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import accumulate
from typing import Protocol

import numpy as np
import numpy.typing as npt

from actors.steps.averaging.rounding import (
    Bytes,
    compiled_squares,
    decode,
    encode,
    encoded_size,
    is_surely_finite,
    pays_to_compile,
)
from actors.steps.shared.arrays import CHUNK, Chunk, Float32, chunk_size, largest_chunk, sum_of_squares
from actors.steps.shared.setup import StepSetup
from sharding.codecs.coefficients.table_size import ROW as BLOCK
from sharding.codecs.gradient_layout import GradientLayout

ROUNDED_HOST_S = 14e-9
EXACT_HOST_S = 15e-9
"""The seconds for each value in which a core of 2 GHz sends its part and takes the sums."""


class AverageFormat(Protocol):
    """All replicas of a round use the same one."""

    length: int
    """Elements of the vector."""
    count: int
    """Number of chunks."""
    rounds: bool
    """Whether chunks travel as codes."""

    def span(self, chunk: int) -> slice:
        """Return the elements of a chunk."""

    def encode(self, chunk: int, values: Float32, key: object) -> Chunk:
        """Return the array for a chunk's values. Rounding errors under different keys are independent."""

    def fits(self, chunk: int, array: Chunk, terms: int = 1) -> bool:
        """Whether an array can be decoded as this chunk, being the sum of at most this many encoded ones."""

    def values(self, chunk: int, array: Chunk) -> Float32:
        """Return the values for an array that fits; read only."""

    def add(self, chunk: int, arrays: Sequence[Chunk]) -> Chunk:
        """Return the array for the sum of two others, without rounding again."""


class ExactFormat:
    """Chunks are float32, as in the vector."""

    rounds = False

    def __init__(self, length: int, replicas: int) -> None:
        self.length = length
        self._size = chunk_size(length, replicas)
        self.count = -(-length // self._size)

    def span(self, chunk: int) -> slice:
        """Return the elements of a chunk."""
        return slice(chunk * self._size, min(self.length, (chunk + 1) * self._size))

    def encode(self, chunk: int, values: Float32, key: object) -> Chunk:
        """Return the values."""
        return values

    def fits(self, chunk: int, array: Chunk, terms: int = 1) -> bool:
        """Whether an array has the chunk's type and length."""
        return array.dtype == np.float32 and array.shape == (_length(self.span(chunk)),)

    def values(self, chunk: int, array: Chunk) -> Float32:
        """Return the array."""
        return array

    def add(self, chunk: int, arrays: Sequence[Chunk]) -> Chunk:
        """Return the sum."""
        total: Chunk = np.add(*arrays)
        return total


class RoundedFormat:
    """Chunks are bytes: first those of the parameters, which are rounded, then those of the codecs' sums.

    No block of values that are rounded together reaches beyond a row of the layout. So a tensor gets no error from a
    larger one beside it, and an unused row of the embedding stays zero.

    The sums stay float32, because both sides of a boundary have to learn the same. In most steps none are collected:
    a chunk of zeros travels as a single zero.
    """

    rounds = True

    def __init__(self, layout: GradientLayout, bits: int, replicas: int) -> None:
        self.length = layout.length
        self.bits = bits
        self.is_compiled = pays_to_compile(layout.parameters, bits)
        self._tensors = layout.tensors
        self._first_blocks = list(accumulate((rows * _blocks(width) for rows, width in layout.tensors), initial=0))
        self._first_values = list(accumulate((rows * width for rows, width in layout.tensors), initial=0))
        padded = BLOCK * self._first_blocks[-1]
        huge = largest if (largest := largest_chunk(padded + layout.sums)) > CHUNK else 0
        self.chunk_blocks = _blocks(huge or chunk_size(padded, replicas))
        self._chunk_sums = huge or chunk_size(layout.sums, replicas)
        self._rounded = -(-self._first_blocks[-1] // self.chunk_blocks)
        """Number of chunks before the sums."""
        self.count = self._rounded + -(-layout.sums // self._chunk_sums)
        self._spans: dict[int, slice] = {}

    def span(self, chunk: int) -> slice:
        """Return the elements of a chunk."""
        if chunk >= self._rounded:
            first = self._first_values[-1] + (chunk - self._rounded) * self._chunk_sums
            return slice(first, min(self.length, first + self._chunk_sums))
        if chunk not in self._spans:
            blocks = self._blocks_of(chunk)
            self._spans[chunk] = slice(self._first_value(blocks.start), self._first_value(blocks.stop))
        return self._spans[chunk]

    @cached_property
    def regular_chunks(self) -> list[int]:
        """The rounded chunks with `chunk_blocks` full blocks: all but the last, if tensors have the usual sizes."""
        return [chunk for chunk in range(self._rounded) if _length(self.span(chunk)) == BLOCK * self.chunk_blocks]

    @property
    def regular_bytes(self) -> int:
        """The bytes of all those chunks."""
        return len(self.regular_chunks) * encoded_size(self.chunk_blocks, self.bits)

    def regular_chunks_in(self, room: Bytes) -> dict[int, Chunk]:
        """Return each of those chunks with its place in that many bytes."""
        return dict(zip(self.regular_chunks, room.reshape(-1, encoded_size(self.chunk_blocks, self.bits)), strict=True))

    def encode(self, chunk: int, values: Float32, key: object) -> Chunk:
        """Return the bytes for a chunk's values."""
        if chunk >= self._rounded:
            return (values.copy() if values.any() else np.zeros(1, np.float32)).view(np.uint8)
        if (used_BM := self._used(chunk)) is None:
            return encode(values.reshape(-1, BLOCK), self.bits, (key, chunk), compiled=self.is_compiled)
        x_BM = np.zeros(used_BM.shape, np.float32)
        x_BM[used_BM] = values
        return encode(x_BM, self.bits, (key, chunk), compiled=self.is_compiled)

    def fits(self, chunk: int, array: Chunk, terms: int = 1) -> bool:
        """Whether an array is bytes of a possible length."""
        if array.dtype != np.uint8 or array.ndim != 1:
            return False
        if chunk >= self._rounded:
            return len(array) in (4, 4 * _length(self.span(chunk)))
        size = encoded_size(len(self._blocks_of(chunk)), self.bits)
        return len(array) in range(size, terms * size + 1, size)

    def values(self, chunk: int, array: Chunk) -> Float32:
        """Return the values for bytes that fit; read only."""
        if chunk >= self._rounded:
            return np.broadcast_to(array.view(np.float32), _length(self.span(chunk)))
        blocks = len(self._blocks_of(chunk))
        terms = array.reshape(-1, encoded_size(blocks, self.bits))
        terms_TBM = np.empty((len(terms), blocks, BLOCK), np.float32)
        for term, out_BM in zip(terms, terms_TBM, strict=True):
            decode(term, self.bits, out_BM, compiled=self.is_compiled)
        x_BM: Float32 = terms_TBM[0]
        with np.errstate(all="ignore"):  # the caller finds what is not finite
            for other_BM in terms_TBM[1:]:
                x_BM += other_BM
        return x_BM.reshape(-1) if (used_BM := self._used(chunk)) is None else x_BM[used_BM]

    def write_if_finite(self, chunk: int, array: Chunk, out: Float32) -> bool:
        """Decode bytes that fit straight into `out`, if they are one term of full blocks, and surely finite."""
        blocks = len(self._blocks_of(chunk))
        is_plain = len(out) == BLOCK * blocks and len(array) == encoded_size(blocks, self.bits)
        if not (self.is_compiled and is_plain and out.flags.c_contiguous and is_surely_finite(array, blocks)):
            return False
        decode(array, self.bits, out.reshape(blocks, BLOCK), compiled=True)
        return True

    def add(self, chunk: int, arrays: Sequence[Chunk]) -> Chunk:
        """Return bytes for the sum of two others: both of them, unless they are exact."""
        if chunk < self._rounded:
            return np.concatenate(arrays)
        return self.encode(chunk, np.add(*(self.values(chunk, one) for one in arrays)), None)

    def _blocks_of(self, chunk: int) -> range:
        return range(chunk * self.chunk_blocks, min(self._first_blocks[-1], (chunk + 1) * self.chunk_blocks))

    def _first_value(self, block: int) -> int:
        tensor = bisect_right(self._first_blocks, block) - 1
        if tensor == len(self._tensors):
            return self._first_values[-1]
        width = self._tensors[tensor][1]
        row, place = divmod(block - self._first_blocks[tensor], _blocks(width))
        return self._first_values[tensor] + row * width + place * BLOCK

    def _used(self, chunk: int) -> npt.NDArray[np.bool_] | None:
        """Return which places of a chunk's blocks hold a value; None if all do, as with the usual sizes of tensors."""
        blocks = self._blocks_of(chunk)
        if _length(self.span(chunk)) == BLOCK * len(blocks):
            return None
        numbers = np.arange(blocks.start, blocks.stop)
        first_blocks = np.array(self._first_blocks)
        tensors = np.searchsorted(first_blocks, numbers, side="right") - 1
        widths = np.array(self._tensors)[tensors, 1]
        left = widths - (numbers - first_blocks[tensors]) % -(-widths // BLOCK) * BLOCK
        return np.asarray(np.arange(BLOCK) < left[:, None], dtype=np.bool_)


class ScaledFormat:
    """Stands in for `RoundedFormat` in a simulation: each element is a chunk. See `StepSetup.chunk_scale`."""

    rounds = True

    def __init__(self, length: int, scale: int) -> None:
        self.length = length
        self.count = length
        self.scale = scale

    def span(self, chunk: int) -> slice:
        """Return the element of a chunk."""
        return slice(chunk, chunk + 1)

    def encode(self, chunk: int, values: Float32, key: object) -> Chunk:
        """Return the bytes of the value."""
        return values.copy().view(np.uint8)

    def fits(self, chunk: int, array: Chunk, terms: int = 1) -> bool:
        """Whether an array is the bytes of one value."""
        return array.dtype == np.uint8 and array.shape == (4,)

    def values(self, chunk: int, array: Chunk) -> Float32:
        """Return the value; read only."""
        return array.view(np.float32)

    def add(self, chunk: int, arrays: Sequence[Chunk]) -> Chunk:
        """Return the bytes of the sum."""
        return self.encode(chunk, np.add(*(self.values(chunk, array) for array in arrays)), None)


def average_format(layout: GradientLayout, bits: int, replicas: int) -> AverageFormat:
    """Return the format of an average of this many replicas. A single one sends nothing, so it rounds nothing."""
    if bits == 32 or replicas < 2:
        return ExactFormat(layout.length, replicas)
    return RoundedFormat(layout, bits, replicas)


def format_of_step(setup: StepSetup, stage: int, step: int, length: int, replicas: int) -> AverageFormat:
    """Return the format of the vector of `length` elements that a stage averages. A calibration's sums are exact."""
    if setup.chunk_scale:
        return ScaledFormat(length, setup.chunk_scale)
    if setup.codec_steps.prepares(step):
        return ExactFormat(length, replicas)
    layout = setup.gradient_layouts[stage] if setup.gradient_layouts else GradientLayout()
    return average_format(layout.of_length(length), setup.averaging.bits, replicas)


def decoded(format_: AverageFormat, chunks: Iterable[Chunk]) -> Float32:
    """Return the vector for all chunks of an average. Raises ValueError if they are of another format."""
    vector = np.empty(format_.length, np.float32)
    for chunk, array in zip(range(format_.count), chunks, strict=True):
        vector[format_.span(chunk)] = format_.values(chunk, array)
    return vector


def squares_of(format_: AverageFormat, values: Float32) -> float:
    """Return the sum of the squares of a chunk's values in float64, by compiled code where the format uses that."""
    is_compiled = isinstance(format_, RoundedFormat) and format_.is_compiled
    return compiled_squares(values) if is_compiled else sum_of_squares(values)


def without_values(vector: Float32) -> Float32:
    """Return what stands for a vector of which only the codes are kept. It has its length, and takes no memory."""
    return np.broadcast_to(np.float32(np.nan), len(vector))


def rounded_bytes(layout: GradientLayout, bits: int) -> int:
    """Return the bytes of one vector without the codecs' sums, but for 8 bytes a chunk."""
    return 4 * layout.parameters if bits == 32 else encoded_size(_all_blocks(layout), bits)


def largest_rounded_chunk(layout: GradientLayout, bits: int) -> int:
    """Return the bytes that a chunk of a rounded average has at most, with any number of replicas."""
    blocks = _all_blocks(layout)
    largest = largest_chunk(BLOCK * blocks + layout.sums)
    return max(2 * encoded_size(min(blocks, _blocks(largest)), bits), 4 * min(layout.sums, largest))


def _all_blocks(layout: GradientLayout) -> int:
    return sum(rows * _blocks(width) for rows, width in layout.tensors)


def _blocks(values: int) -> int:
    return -(-values // BLOCK)


def _length(span: slice) -> int:
    return int(span.stop - span.start)
