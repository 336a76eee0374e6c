"""Compresses the record of who has counted which microbatches in a long round of local steps.

Orders, reports and decisions carry that record. As bitmaps it would grow with members times microbatches, and outgrow
a message. A replica has *counted* a microbatch if it has added its gradient.

Each stage has a table with a row for each step and a column for each microbatch, whose cell names the one replica that
has counted it. The first row is written whole, and each later one as its exceptions to the row before. While speeds and
members stay, the leader plans the same routes in each step, so there are none. Columns are in the order of the lanes
(`large_mesh/lanes.py`), where neighbouring cells name neighbouring replicas, so an exception takes about two bits.

For example, with two replicas numbered 1 and 2, and the columns already in that order:

    step    table      encoded by `_exceptions`
    0       1 1 2 2    3 1 3 1
    1       1 1 2 2    0 0 0 0
    2       1 2 2 2    0 5 0 0

`PackedWork.data` has the encoded tables of all stages, compressed with zlib.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

MAX_CELLS = 1 << 22
"""Stages times microbatches of a round. The leader needs about 100 bytes of memory for each."""
MAX_BYTE_NAMES = 127
"""Up to this many replicas in a stage, a cell takes one byte before it is compressed; else two."""
MAX_NAMES = (1 << 15) - 1
GOLDEN = (math.sqrt(5) - 1) / 2

Table = NDArray[np.int32]


def lane_stride(microbatches: int) -> int:
    """Return the factor that gives a microbatch its place among the lanes. It is part of the stored format."""
    return next(
        stride
        for stride in range(round(GOLDEN * microbatches), 2 * microbatches + 1)
        if math.gcd(stride, microbatches) == 1
    )


@dataclass(frozen=True)
class PackedWork:
    """The microbatches that some participants have counted, numbered through the round."""

    groups: tuple[tuple[str, ...], ...]
    """The participants of each table, of which no two have counted the same microbatch."""
    steps: int
    microbatches: int
    """The number of microbatches of each step."""
    data: bytes

    @classmethod
    def of(
        cls, work: Mapping[str, Collection[int]], groups: Sequence[Sequence[str]], steps: int, microbatches: int
    ) -> PackedWork:
        """Pack the work of the participants in `groups`. All indices must be below `steps` times `microbatches`."""
        tables = np.zeros((len(groups), steps * microbatches), np.int32)
        for table, group in zip(tables, groups, strict=True):
            for number, name in enumerate(group, 1):
                table[np.fromiter(work[name], np.intp)] = number
        cells = _exceptions(tables.reshape(len(groups), steps, microbatches))
        data = zlib.compress(cells.astype(_cell_type(groups)).tobytes())
        return cls(tuple(map(tuple, groups)), steps, microbatches, data)

    @property
    def names(self) -> list[str]:
        """The participants of all groups."""
        return [name for group in self.groups for name in group]

    def fits(self, most_steps: int, microbatches: int, most_groups: int) -> bool:
        """Whether the data can be read, and describes a round of this shape. Call it before trusting a peer's."""
        has_shape = self.steps <= most_steps and self.microbatches == microbatches and len(self.groups) <= most_groups
        return has_shape and len(set(self.names)) == len(self.names) and self._tables() is not None

    @cached_property
    def work(self) -> dict[str, tuple[int, ...]]:
        """Participant -> its microbatches in ascending order. Nobody has any if the data cannot be read."""
        by_name = dict.fromkeys(self.names, tuple[int, ...]())
        if (tables := self._tables()) is None:
            return by_name
        for table, group in zip(tables.reshape(len(self.groups), -1), self.groups, strict=True):
            counted = np.flatnonzero(table)
            # Sort the microbatches by who has counted them, and split them where that number changes.
            counted = counted[np.argsort(table[counted], kind="stable")]
            ends = np.searchsorted(table[counted], np.arange(len(group)), side="right")
            by_name.update(zip(group, (tuple(part.tolist()) for part in np.split(counted, ends)[1:]), strict=True))
        return by_name

    def _tables(self) -> Table | None:
        """Decode the tables as [groups, steps, microbatches]; None if the data is invalid.

        A cell has the 1-based place in its group of the participant that counted the microbatch, or 0 for nobody.
        Decompression stops just past the expected size.
        """
        shape = (len(self.groups), self.steps, self.microbatches)
        if min(shape) < 1 or math.prod(shape) > MAX_CELLS or max(map(len, self.groups)) > MAX_NAMES:
            return None
        cell = _cell_type(self.groups)
        size = math.prod(shape) * cell.itemsize
        stream = zlib.decompressobj()
        try:
            data = stream.decompress(self.data, size + 1)
        except zlib.error:
            return None
        if len(data) != size or not stream.eof or stream.unused_data:
            return None
        tables = _restored(np.frombuffer(data, cell).astype(np.int32).reshape(shape))
        is_named = all(
            0 <= table.min() <= table.max() <= len(group) for table, group in zip(tables, self.groups, strict=True)
        )
        return tables if is_named else None


def added_bytes(rows: Sequence[Sequence[Sequence[int]]]) -> int:
    """Estimate what the last of one or two steps adds to packed work. `rows`: [step][microbatch][stage] -> a number."""
    tables = np.array(rows, np.int32).transpose(2, 0, 1)
    cell = np.uint8 if tables.max() <= MAX_BYTE_NAMES else np.uint16
    return len(zlib.compress(_exceptions(tables)[:, -1].astype(cell).tobytes()))


def _cell_type(groups: Sequence[Sequence[str]]) -> np.dtype[np.unsignedinteger]:
    return np.dtype("u1" if max(map(len, groups), default=0) <= MAX_BYTE_NAMES else "<u2")


def _places(microbatches: int) -> NDArray[np.int64]:
    """Return the column of each microbatch in the order of the lanes."""
    return np.arange(microbatches, dtype=np.int64) * lane_stride(microbatches) % microbatches


def _exceptions(tables: Table) -> Table:
    """Delta-encode the tables: a cell becomes 0 if it is as in the step before.

    Any other cell is an *exception*. It becomes 1 + the zigzag code of its difference from the row's previous
    exception, so the differences 0, -1, 1, -2 become 1, 2, 3, 4.
    """
    ordered = np.empty_like(tables)
    ordered[..., _places(tables.shape[-1])] = tables
    changed = np.diff(ordered, axis=1, prepend=0) != 0
    cells = np.zeros_like(ordered)
    for group, step in zip(*np.nonzero(changed.any(axis=2)), strict=True):
        columns = changed[group, step]
        difference = np.diff(ordered[group, step, columns], prepend=0)
        cells[group, step, columns] = 1 + 2 * np.abs(difference) - (difference < 0)
    return cells


def _restored(cells: Table) -> Table:
    """Undo `_exceptions`."""
    differences = np.where(cells % 2, cells // 2, -(cells // 2))
    ordered = np.cumsum(differences, axis=2, dtype=np.int32)
    # The first step has no step before it, so its cells without an exception are 0.
    ordered[:, 0] *= cells[:, 0] != 0
    for step in range(1, cells.shape[1]):
        np.copyto(ordered[:, step], ordered[:, step - 1], where=cells[:, step] == 0)
    return ordered[..., _places(cells.shape[-1])]
