"""The chunks of an average with `averaging.bits` below 32, and their sizes."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from functools import cached_property
from itertools import accumulate

import numpy as np
import numpy.typing as npt

from actors.rounding.blocks import (
    compiled_squares,
    decode,
    encode,
    encoded_size,
    is_surely_finite,
    pays_to_compile,
)
from actors.steps.averaging.formats import AverageFormat, Bytes, span_length
from actors.steps.shared.arrays import CHUNK, Chunk, Float32, chunk_size, largest_chunk, sum_of_squares
from sharding.codecs.coefficients.table_size import ROW as BLOCK
from sharding.codecs.gradient_layout import GradientLayout


class RoundedFormat(AverageFormat):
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
        return [chunk for chunk in range(self._rounded) if span_length(self.span(chunk)) == BLOCK * self.chunk_blocks]

    @property
    def regular_bytes(self) -> int:
        """The bytes of all those chunks."""
        return len(self.regular_chunks) * encoded_size(self.chunk_blocks, self.bits)

    @property
    def card_bytes(self) -> int:
        """A GPU produces the bytes of the compiled loops, which only large stages use."""
        return self.regular_bytes if self.is_compiled else 0

    def regular_chunks_in(self, room: Bytes) -> dict[int, Chunk]:
        """Return each regular chunk with its place in `regular_bytes` bytes."""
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
            return len(array) in (4, 4 * span_length(self.span(chunk)))
        size = encoded_size(len(self._blocks_of(chunk)), self.bits)
        return len(array) in range(size, terms * size + 1, size)

    def values(self, chunk: int, array: Chunk) -> Float32:
        """Return the values for bytes that fit; read only."""
        if chunk >= self._rounded:
            return np.broadcast_to(array.view(np.float32), span_length(self.span(chunk)))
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

    def squares(self, values: Float32) -> float:
        """Return the sum of the squares in float64, by compiled code in a large stage."""
        return compiled_squares(values) if self.is_compiled else sum_of_squares(values)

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
        if span_length(self.span(chunk)) == BLOCK * len(blocks):
            return None
        numbers = np.arange(blocks.start, blocks.stop)
        first_blocks = np.array(self._first_blocks)
        tensors = np.searchsorted(first_blocks, numbers, side="right") - 1
        widths = np.array(self._tensors)[tensors, 1]
        left = widths - (numbers - first_blocks[tensors]) % -(-widths // BLOCK) * BLOCK
        return np.asarray(np.arange(BLOCK) < left[:, None], dtype=np.bool_)


def vector_bytes(layout: GradientLayout, bits: int) -> int:
    """Return the bytes of one vector without the codecs' sums, but for 8 bytes a chunk."""
    return encoded_size(_all_blocks(layout), bits)


def largest_rounded_chunk(layout: GradientLayout, bits: int) -> int:
    """Return the bytes that a chunk of a rounded average has at most, with any number of replicas."""
    blocks = _all_blocks(layout)
    largest = largest_chunk(BLOCK * blocks + layout.sums)
    return max(2 * encoded_size(min(blocks, _blocks(largest)), bits), 4 * min(layout.sums, largest))


def _all_blocks(layout: GradientLayout) -> int:
    return sum(rows * _blocks(width) for rows, width in layout.tensors)


def _blocks(values: int) -> int:
    return -(-values // BLOCK)
