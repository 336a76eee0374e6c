"""Which elements of each whole parameter every local rank has.

A *layout* lists the piece of every rank for each parameter. `sharding.engine.redistribution` intersects the pieces of
two layouts to find what has to travel.

The flat gradient, ZeRO's master weights and an optimizer that needs whole matrices each divide a stage in their own
way. In all of them, a rank has one *piece* of a parameter: a range of the flattened slice of tensor parallelism.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, replace

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.parallel.collectives import gather_rows
from sharding.parallel.slices import ParameterSlice


@dataclass(frozen=True)
class Piece:
    """Elements `start` to `stop` - 1 of a flattened parameter, or of some of its columns if `columns` is not 0.

    A slice of whole rows is itself a range of the parameter, so its pieces need only `start` and `stop`. A slice of
    columns numbers its own elements. For columns 2 and 3 of a 3 x 6 matrix, those numbers are:

        . . 0 1 . .
        . . 2 3 . .
        . . 4 5 . .

    `Piece(1, 5, first=2, columns=2, width=6)` has the elements 1 to 4, whose places in the matrix are 3, 8, 9 and 14.
    """

    start: int = 0
    stop: int = 0
    first: int = 0
    """The place of the first of these columns' elements in the flattened parameter."""
    columns: int = 0
    width: int = 0
    """All columns of the parameter."""

    @classmethod
    def of(cls, held: ParameterSlice, start: int, stop: int) -> Piece:
        """Return a range of a flattened slice. Only a matrix may be sliced by columns."""
        if stop <= start:
            return cls()
        width = math.prod(held.shape[1:])
        first = held.offsets[0] * width if held.shape else 0
        if held.sizes[1:] == held.shape[1:]:
            return cls(first + start, first + stop)
        _, columns = held.sizes
        return cls(start, stop, first + held.offsets[1], columns, width)

    def __len__(self) -> int:
        return max(0, self.stop - self.start)

    def place(self, element: int) -> int:
        """Return where an element is in the flattened parameter."""
        if not self.columns:
            return element
        row, column = divmod(element, self.columns)
        return self.first + row * self.width + column

    def common(self, other: Piece) -> Piece:
        """Return the elements that both have. If both have columns, these must be the same ones or all different."""
        if other.columns and self.columns:
            start = max(self.start, other.start)
            stop = min(self.stop, other.stop)
            return replace(self, start=start, stop=stop) if self.first == other.first and start < stop else Piece()
        if other.columns:
            return other.common(self)
        start = max(self.start, self._elements_before(other.start))
        stop = min(self.stop, self._elements_before(other.stop))
        return replace(self, start=start, stop=stop) if start < stop else Piece()

    def _elements_before(self, place: int) -> int:
        """Return how many elements of this piece's columns lie before a place in the flattened parameter."""
        if not self.columns:
            return place
        row, column = divmod(max(0, place - self.first), self.width)
        return row * self.columns + min(column, self.columns)

    def views(self, values: Tensor, common: Piece) -> list[Tensor]:
        """Return views of this piece's flat values that together have the elements of `common`, in their order."""
        if self.columns == common.columns:
            return [values[common.start - self.start : common.stop - self.start]]
        views = []
        element = common.start
        while element < common.stop:  # the rest of a row, whole rows, and the beginning of a row
            remaining = common.stop - element
            columns = min(remaining, common.columns - element % common.columns)
            rows = remaining // columns if columns == common.columns else 1
            views.append(values[common.place(element) - self.start :].as_strided((rows, columns), (common.width, 1)))
            element += rows * columns
        return views


Layout = Mapping[str, Sequence[Piece]]
"""The piece of each rank, by the name of the parameter. A rank that has nothing of it has an empty piece."""


def distinct(pieces: Sequence[Piece]) -> list[Piece]:
    """Trim overlapping pieces, so that every element belongs to only one rank."""
    trimmed = list(pieces)
    reached: dict[tuple[int, int], int] = {}
    for rank in sorted(range(len(pieces)), key=lambda rank: pieces[rank].start):
        piece = pieces[rank]
        columns = (piece.first, piece.columns)
        start = max(piece.start, reached.get(columns, 0))
        trimmed[rank] = replace(piece, start=start) if start < piece.stop else Piece()
        reached[columns] = max(start, piece.stop)
    return trimmed


def gather_layout(own: Mapping[str, Piece], world_size: int, device: torch.device | str) -> dict[str, list[Piece]]:
    """Gather every rank's own pieces into a layout. A collective call of all local ranks."""
    numbers = torch.tensor([[astuple(piece) for piece in own.values()]] * world_size, dtype=torch.int64, device=device)
    gather_rows(numbers.view(world_size, -1), dist.get_rank(), None)
    by_name = zip(*numbers.tolist(), strict=True)
    return {name: [Piece(*row) for row in rows] for name, rows in zip(own, by_name, strict=True)}


def whole_size(pieces: Sequence[Piece]) -> int:
    """Return the number of elements of the parameter that these pieces cover."""
    return max((piece.place(piece.stop - 1) + 1 for piece in pieces if piece), default=0)


def with_owners(layout: Layout, owners: Mapping[str, int]) -> dict[str, list[Piece]]:
    """Return the layout in which each parameter of `owners` is whole on its rank, and on no other."""
    owned = {}
    for name, owner in owners.items():
        owned[name] = [Piece()] * len(layout[name])
        owned[name][owner] = Piece(0, whole_size(layout[name]))
    return owned
