"""Which elements of a tensor each local rank saves and loads: its *share*. The shares cover the tensor exactly once.

A share is a range of the flattened tensor, so that it is one range of a file, too. Mostly that is the piece which the
rank holds. If ranks hold the same elements, or hold columns, the tensor is cut into *windows* of whole rows. The ranks
divide each window by rows, and `OwnState` lets them exchange what they lack. For a large window and two tensor parallel
ranks that each hold half of the columns, the rank of each element is:

    held:  0 0 1 1      shares:  0 0 0 0
           0 0 1 1               1 1 1 1
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from sharding.engine.named_state import (
    StateSlice,
)
from sharding.parallel.pieces import Piece

_SHARE = 1 << 21
"""The elements that a rank loads at once, and its share of a window: 8 MiB."""
_SMALLEST_SHARE = 1 << 16
"""Fewer ranks divide a small window, since each share costs an entry in an index."""


@dataclass(frozen=True)
class Window:
    """Some rows of a tensor. Both fields have one piece for each rank."""

    held: tuple[Piece, ...]
    shares: tuple[Piece, ...]


def are_shares(pieces: Sequence[Piece], shape: Sequence[int]) -> bool:
    """Whether the held pieces can serve as the shares: they are ranges, and cover the tensor exactly once."""
    return not any(piece.columns for piece in pieces) and sum(map(len, pieces)) == math.prod(shape)


def windows(pieces: Sequence[Piece], shape: Sequence[int]) -> Iterator[Window]:
    """Yield the windows of a tensor of which the ranks hold these pieces."""
    width = math.prod(shape[1:])
    for rows in in_rows(Piece(0, math.prod(shape)), shape, len(pieces)):
        held = tuple(piece.common(rows) for piece in pieces)
        # Columns have to travel anyway, so ranks that hold none of them take a share of the work, too.
        has_columns = any(piece.columns for piece in held)
        ranks = [rank for rank, piece in enumerate(held) if piece or has_columns]
        ranks = ranks[: max(1, len(rows) // _SMALLEST_SHARE)]
        # Divide the window's rows evenly among these ranks, and convert the borders from rows to elements.
        bounds = [rows.start + len(rows) // width * place // len(ranks) * width for place in range(len(ranks) + 1)]
        shares = [Piece()] * len(pieces)
        for place, rank in enumerate(ranks):
            shares[rank] = Piece(bounds[place], bounds[place + 1])
        yield Window(held, tuple(shares))


def in_rows(piece: Piece, shape: Sequence[int], ranks: int = 1) -> Iterator[Piece]:
    """Cut a range of a flattened tensor between its rows, into what this many ranks load at once."""
    if not piece:
        return
    width = math.prod(shape[1:])
    step = ranks * max(1, _SHARE // width) * width
    for start in range(piece.start - piece.start % step, piece.stop, step):
        yield Piece(max(start, piece.start), min(start + step, piece.stop))


def slices_of(whole: StateSlice, piece: Piece) -> list[StateSlice]:
    """Return the slices that have a range of a flattened tensor, in order. Each of them is a range, too."""
    boxes = _boxes(whole.shape, piece.start, piece.stop)
    return [replace(whole, offsets=offsets, sizes=sizes) for offsets, sizes in boxes]


def _boxes(shape: tuple[int, ...], start: int, stop: int) -> Iterator[tuple[tuple[int, ...], tuple[int, ...]]]:
    """Yield offsets and sizes of the rest of a row, of whole rows, and of the beginning of a row."""
    if not shape and start < stop:
        yield (), ()
        return
    inner = shape[1:]
    width = math.prod(inner)
    while start < stop:
        row, column = divmod(start, width)
        if not column and (rows := (stop - start) // width):
            yield (row, *(0 for _ in inner)), (rows, *inner)
            start += rows * width
            continue
        end = min(width, column + stop - start)
        for offsets, sizes in _boxes(inner, column, end):
            yield (row, *offsets), (1, *sizes)
        start += end - column
