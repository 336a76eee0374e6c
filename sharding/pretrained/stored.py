"""Reads tensors lazily, a few rows at a time, so that none has to be in memory whole. Does not import torch.

`TensorSource` is the interface, and `stored_tensors` finds the tensors of a safetensors file. An *item* is the unit of
storage: one value of a plain tensor, or one block of a quantised one (see `value_types.py`).
"""

from __future__ import annotations

import json
import math
from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from sharding.pretrained.hub import MAX_JSON_BYTES, PretrainedError
from sharding.pretrained.value_types import (
    BLOCK,
    ITEM_TYPES,
    QUANTIZED,
    TRANSPOSED,
    Floats,
    Items,
    column_sensitivities,
    item_count,
    quantize,
    stored_bytes,
    to_floats,
)

PIECE_VALUES = 1 << 20
"""About this many values of a tensor are in memory together."""


@dataclass(frozen=True)
class TensorSource(ABC):
    """A tensor whose values are read when they are needed. Reading raises PretrainedError."""

    dtype: str
    """The type of the values. Only the keys of ITEM_TYPES can be read."""
    shape: tuple[int, ...]

    @abstractmethod
    def items(self, first: int, stop: int) -> Items:
        """Return a range of its values, or of its blocks if it is quantised."""

    @property
    def nbytes(self) -> int:
        """The size of all its items."""
        return stored_bytes(self.dtype, math.prod(self.shape))

    def pieces(self) -> Iterator[tuple[range, Items]]:
        """Yield all rows in order, some at a time, with their items. Each piece begins where a block would begin."""
        width = math.prod(self.shape[1:])
        for rows in self._piece_rows():
            yield rows, self.items(*(item_count(self.dtype, row * width) for row in (rows.start, rows.stop)))

    def rounded_pieces(self, dtype: str) -> Iterator[Items]:
        """Yield the blocks of a matrix in NF4, INT6 or INT8, some at a time. For INT6 it is read twice."""
        sensitivities = None
        if dtype == "INT6":
            pieces = (self.floats(rows) for rows in self._piece_rows())
            sensitivities = column_sensitivities(pieces, math.prod(self.shape[1:]))
        for rows in self._piece_rows():
            yield quantize(self.floats(rows).ravel(), dtype, sensitivities)

    def _piece_rows(self) -> list[range]:
        rows = (self.shape or (1,))[0]
        width = math.prod(self.shape[1:])
        unit = BLOCK // math.gcd(BLOCK, width)  # the fewest rows that fill whole blocks
        step = unit * max(1, PIECE_VALUES // max(1, unit * width))
        return [range(first, min(first + step, rows)) for first in range(0, rows, step)]

    def floats(self, rows: range) -> Floats:
        """Return some rows in fp32."""
        if self.dtype == TRANSPOSED:
            matrices = (expert_matrix(self, expert) for expert in rows)
            return np.stack([matrix.floats(range(matrix.shape[0])).T for matrix in matrices])
        width = math.prod(self.shape[1:])
        first, skipped = divmod(rows.start * width, BLOCK if self.dtype in QUANTIZED else 1)
        values = to_floats(self.items(first, item_count(self.dtype, rows.stop * width)), self.dtype)
        return values[skipped:][: len(rows) * width].reshape(len(rows), *self.shape[1:])


@dataclass(frozen=True, eq=False)
class MemoryTensor(TensorSource):
    """A tensor that is in memory already."""

    values: Items

    def items(self, first: int, stop: int) -> Items:
        """Return a range of its items."""
        return self.values[first:stop]


@dataclass(frozen=True)
class StoredTensor(TensorSource):
    """A tensor whose items are one after the other in a file."""

    path: Path
    offset: int

    def items(self, first: int, stop: int) -> Items:
        """Read a range of its items."""
        buffer = np.empty(stop - first, ITEM_TYPES[self.dtype])
        try:
            with self.path.open("rb") as file:
                file.seek(self.offset + first * buffer.itemsize)
                if file.readinto(buffer.view(np.uint8).data) != buffer.nbytes:
                    raise PretrainedError(f"{self.path} is cut short: fetch it again.")
        except OSError as error:
            raise PretrainedError(f"{self.path} cannot be read: {error.strerror}.") from None
        return buffer

    def rows(self, first: int, stop: int) -> StoredTensor:
        """Return a range of the rows of a tensor that is not quantised."""
        assert self.dtype not in QUANTIZED
        skipped = stored_bytes(self.dtype, first * math.prod(self.shape[1:]))
        return replace(self, shape=(stop - first, *self.shape[1:]), offset=self.offset + skipped)

    def at(self, index: int) -> StoredTensor:
        """Return one entry of the first dimension, such as the matrix of one expert."""
        return replace(self.rows(index, index + 1), shape=self.shape[1:])


@dataclass(frozen=True)
class _Part(TensorSource):
    """A view of consecutive items of another tensor."""

    whole: TensorSource
    skipped: int

    def items(self, first: int, stop: int) -> Items:
        """Return a range of its items."""
        return self.whole.items(self.skipped + first, self.skipped + stop)


def expert_matrix(experts: TensorSource, index: int) -> TensorSource:
    """Return one entry of the first dimension. Of TRANSPOSED it is [outputs, inputs]. Raises PretrainedError."""
    if isinstance(experts, StoredTensor) and experts.dtype not in QUANTIZED:
        return experts.at(index)
    shape = experts.shape[1:]
    if experts.dtype in QUANTIZED and math.prod(shape) % BLOCK:
        raise PretrainedError(f"Quantised experts of shape {shape} share blocks: use the model that it was made from.")
    skipped = index * item_count(experts.dtype, math.prod(shape))
    if experts.dtype == TRANSPOSED:
        return _Part("MXFP4", shape[::-1], experts, skipped)
    return _Part(experts.dtype, shape, experts, skipped)


def stored_tensors(path: Path) -> dict[str, StoredTensor]:
    """Return the tensors of a safetensors file; the library does not tell their places. Raises PretrainedError."""
    try:
        with path.open("rb") as file:
            start = 8 + int.from_bytes(file.read(8), "little")
            size = path.stat().st_size
            text = file.read(start - 8) if start <= min(size, MAX_JSON_BYTES) else b""
    except OSError as error:
        raise PretrainedError(f"{path} cannot be read: {error.strerror}.") from None
    tensors = {}
    try:
        for name, entry in json.loads(text).items():
            if name != "__metadata__":
                first, stop = entry["data_offsets"]
                tensor = tensors[name] = StoredTensor(entry["dtype"], tuple(entry["shape"]), path, start + first)
                if not all(type(number) is int and number >= 0 for number in (first, stop, *tensor.shape)):
                    raise ValueError(name)
                if start + stop > size or (tensor.dtype in ITEM_TYPES and tensor.nbytes != stop - first):
                    raise ValueError(name)
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        advice = "run `git lfs pull` if it is from a clone" if size < 1024 else "fetch it again"
        raise PretrainedError(f"{path} is no whole safetensors file: {advice}.") from None
    return tensors
