"""Slices of named tensors, and how a stage's tensors are divided between writers. Does not import torch.

A slice has `offsets` and `sizes` in a tensor of the full shape `shape`. A whole tensor is a slice, and so are the shard
of a tensor-parallel rank and the rows of any slice. The checkpoint format consists of slices only. A stage's
*inventory* is the list of all its slices, and a *part* is the share of them that one writer saves.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol

DTYPE_BYTES = {
    "float64": 8,
    "float32": 4,
    "bfloat16": 2,
    "float16": 2,
    "int64": 8,
    "int32": 4,
    "int16": 2,
    "int8": 1,
    "uint8": 1,
    "bool": 1,
}
"""Size of an element in bytes, for each supported type, by torch's name."""

# The names of AdamW's moments begin with these.
FIRST_MOMENT = "optimizer.exp_avg."
SECOND_MOMENT = "optimizer.exp_avg_sq."
CUSTOM_INNER = "optimizer.custom_inner_"
CUSTOM_OUTER = "optimizer.custom_outer_"
"""A custom optimizer has one vector for each parameter, whose name begins like this. Zeros are no state."""
INNER_MOMENTS = (FIRST_MOMENT, SECOND_MOMENT, "optimizer.momentum_buffer.", CUSTOM_INNER)
"""The prefixes of the state that local steps change. Each replica has its own values of it."""
_AVERAGES = (*INNER_MOMENTS, "optimizer.outer_momentum.", CUSTOM_OUTER)
_STEP_COUNT = "optimizer.step."


class SliceLike(Protocol):
    """The fields of a slice. Callers may pass their own class; see `TensorSlice` for the meaning."""

    @property
    def name(self) -> str: ...
    @property
    def dtype(self) -> str: ...
    @property
    def shape(self) -> tuple[int, ...]: ...
    @property
    def offsets(self) -> tuple[int, ...]: ...
    @property
    def sizes(self) -> tuple[int, ...]: ...


@dataclass(frozen=True)
class TensorSlice:
    """A slice of a named tensor of the whole model."""

    name: str
    """Name of the tensor, the same in every layout."""
    dtype: str
    """A key of DTYPE_BYTES."""
    shape: tuple[int, ...]
    """Shape of the whole tensor."""
    offsets: tuple[int, ...]
    """Index of the slice's first element in each dimension."""
    sizes: tuple[int, ...]
    """Shape of the slice."""

    def __post_init__(self) -> None:
        if self.dtype not in DTYPE_BYTES:
            raise ValueError(f"tensor {self.name!r} has type {self.dtype!r}, which is not supported.")
        if not len(self.shape) == len(self.offsets) == len(self.sizes):
            raise ValueError(f"the slice of tensor {self.name!r} has another number of dimensions than the tensor.")
        if any(o < 0 or s < 0 or o + s > full for o, s, full in zip(self.offsets, self.sizes, self.shape, strict=True)):
            raise ValueError(f"the slice of tensor {self.name!r} extends beyond the tensor.")

    @classmethod
    def of(cls, other: SliceLike) -> TensorSlice:
        """Return `other` as a TensorSlice. Raises ValueError when it is invalid."""
        return cls(other.name, other.dtype, tuple(other.shape), tuple(other.offsets), tuple(other.sizes))

    @property
    def elements(self) -> int:
        """Number of elements of the slice."""
        return math.prod(self.sizes)

    @property
    def nbytes(self) -> int:
        """Size of the slice in bytes."""
        return self.elements * DTYPE_BYTES[self.dtype]

    @property
    def rows(self) -> int:
        """Size of the first dimension; a scalar has one row."""
        return self.sizes[0] if self.sizes else 1

    def take_rows(self, first: int, stop: int) -> TensorSlice:
        """Return rows first .. stop - 1 of the slice. The only row of a scalar is the scalar."""
        if not self.sizes:
            return self
        offsets = (self.offsets[0] + first, *self.offsets[1:])
        return TensorSlice(self.name, self.dtype, self.shape, offsets, (stop - first, *self.sizes[1:]))

    def overlap(self, other: TensorSlice) -> TensorSlice | None:
        """Return the slice that both have in common; None when they do not overlap."""
        low = tuple(max(a, b) for a, b in zip(self.offsets, other.offsets, strict=True))
        ends = zip(self.offsets, self.sizes, other.offsets, other.sizes, strict=True)
        sizes = tuple(min(a + n, b + m) - start for (a, n, b, m), start in zip(ends, low, strict=True))
        return None if any(size <= 0 for size in sizes) else TensorSlice(self.name, self.dtype, self.shape, low, sizes)


def split_rows(one: TensorSlice, most_bytes: int) -> Iterator[tuple[int, int]]:
    """Yield row ranges (first, stop) that cover a slice, each of at most `most_bytes` or a single row."""
    if not one.rows:
        yield 0, 0
    row_bytes = one.nbytes // max(1, one.rows)
    step = max(1, most_bytes // max(1, row_bytes))
    yield from ((first, min(one.rows, first + step)) for first in range(0, one.rows, step))


def without_averages(inventory: Iterable[SliceLike]) -> list[SliceLike]:
    """Return an inventory without the optimizer's running averages. What the codec has learned stays.

    AdamW's step counts are left out with its moments, so that it corrects its bias as in a new training.
    """
    slices = list(inventory)
    counts = {
        _STEP_COUNT + piece.name.removeprefix(FIRST_MOMENT) for piece in slices if piece.name.startswith(FIRST_MOMENT)
    }
    return [piece for piece in slices if not piece.name.startswith(_AVERAGES) and piece.name not in counts]


def part_of(inventory: Iterable[SliceLike], part: int, parts: int) -> tuple[TensorSlice, ...]:
    """Return the slices that belong to part `part` of `parts`. The parts are disjoint and cover the inventory.

    The result depends only on the arguments, so all replicas of a stage agree without communication. The inventory is
    divided at multiples of 1/parts of its bytes, rounded up to a row: parts are contiguous and nearly equal in size.

    Both AdamW moments of a row are in the same part. With local steps each writer has its own moments, and one writer's
    first moment divided by another's second can be huge: the second is 0 for the embedding of a token that its writer
    has never seen. A custom inner optimizer's state of a parameter is not divided at all.

    For example, two parts of 40 bytes meet at byte 20:

        inventory:  | tensor A: 6 rows of 4 bytes | tensor B: 2 rows of 8 bytes |
        parts:      | part 0: rows 0 to 4 of A | part 1: row 5 of A, all of B   |
    """
    slices = [TensorSlice.of(piece) for piece in inventory]
    total = sum(piece.nbytes for piece in slices)
    low = part * total // parts
    high = (part + 1) * total // parts
    mine: list[TensorSlice] = []
    at = 0
    for group in _divided_together(slices):
        rows = group[0].rows
        nbytes = sum(piece.nbytes for piece in group)
        first, stop = (_row(bound - at, nbytes // max(1, rows), rows) for bound in (low, high))
        if group[0].name.startswith(CUSTOM_INNER):  # it goes to the part in which it begins
            first, stop = (rows if bound else 0 for bound in (first, stop))
        if part == parts - 1:
            stop = rows
        if not nbytes:  # slices without elements belong to the first part
            first, stop = (0, rows) if part == 0 else (0, 0)
        if first < stop or (part == 0 and not nbytes):
            mine += (piece.take_rows(first, stop) for piece in group)
        at += nbytes
    return tuple(mine)


def _divided_together(slices: Iterable[TensorSlice]) -> list[list[TensorSlice]]:
    """Group the slices that must be cut at the same rows: a second moment joins the first moment just before it."""
    groups: list[list[TensorSlice]] = []
    for piece in slices:
        first_moment = replace(piece, name=FIRST_MOMENT + piece.name.removeprefix(SECOND_MOMENT))
        if piece.name.startswith(SECOND_MOMENT) and groups[-1:] == [[first_moment]]:
            groups[-1].append(piece)
        else:
            groups.append([piece])
    return groups


def _row(offset: int, row: int, rows: int) -> int:
    """Return the first row that begins at or after an offset in bytes, limited to 0 .. rows."""
    return min(rows, max(0, -(-offset // row))) if row else 0


def coverage_error(slices: Sequence[TensorSlice], target: TensorSlice) -> str | None:
    """Return why slices of one tensor do not cover `target` exactly once; None when they do.

    The text is the end of a sentence about a checkpoint or stage.
    """
    ordered = sorted((piece for piece in slices if piece.elements), key=lambda piece: piece.offsets)
    for i, piece in enumerate(ordered):
        for other in ordered[i + 1 :]:
            if other.offsets and other.offsets[0] >= piece.offsets[0] + piece.sizes[0]:
                break
            if piece.overlap(other):
                return f"has elements of {target.name!r} twice"
    missing = target.elements - sum(common.elements for piece in ordered if (common := piece.overlap(target)))
    return f"lacks {missing} of {target.elements} elements of {target.name!r}" if missing else None


def narrow(tensor: Any, held: TensorSlice, wanted: TensorSlice) -> Any:
    """Return the view of `tensor` that contains the slice `wanted`, where `tensor` contains the slice `held`."""
    places = zip(wanted.offsets, held.offsets, wanted.sizes, strict=True)
    return tensor[*(slice(start - base, start - base + size) for start, base, size in places), ...]
