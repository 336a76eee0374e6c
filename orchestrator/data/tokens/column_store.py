"""Stores a corpus's *columns*: the further numbers of each row, such as weights, that a custom loss asks for.

They follow the index in the corpus's file of ids, with 4 bytes for each number.

A column has a value for each row, or one for each token. The first row decides that, and the whole corpus decides
whether the numbers are integers.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO

import numpy as np

from orchestrator.data.digest import RunningDigest
from orchestrator.data.errors import DataError
from orchestrator.data.rows.documents import Numbers, Values
from orchestrator.data.tokens.id_store import CorpusRecord
from sharding.columns import Column

_BLOCK_BYTES = 2**22


class ColumnTypes:
    """Infers the types of a source's columns from the values of all its rows."""

    def __init__(self) -> None:
        self._shapes: dict[str, tuple[int, int]] = {}
        """The dimensions and the width of each column."""
        self._with_floats: set[str] = set()

    def add(self, values: Values, place: str) -> None:
        """Add a row's values. Raises DataError if a column has another shape than in the rows before."""
        for name, numbers in values.items():
            shape = (numbers.ndim, numbers.shape[1] if numbers.ndim > 1 else 0)
            if shape != (first := self._shapes.setdefault(name, shape)):
                raise DataError(
                    f"{place} has {_described(*shape)} in the column '{name}', but the rows before it have "
                    f"{_described(*first)}; give all rows the same."
                )
            if numbers.dtype.kind == "f":
                self._with_floats.add(name)

    @property
    def columns(self) -> tuple[Column, ...]:
        """The types of the rows so far."""
        return tuple(Column(name, name not in self._with_floats, width) for name, (_, width) in self._shapes.items())

    @property
    def of_tokens(self) -> list[str]:
        """The names of the columns that have a value for each token."""
        return [name for name, (dimensions, _) in self._shapes.items() if dimensions]


def _described(dimensions: int, width: int) -> str:
    if not dimensions:
        return "one number"
    return f"a list of {width:,} for each token" if width else "a number for each token"


def common_columns(sources: Iterable[tuple[str, Sequence[Column]]]) -> tuple[Column, ...]:
    """Return the types that hold the values of all these sources, each of which has its name. Raises DataError."""
    common: dict[str, tuple[str, Column]] = {}
    for source, columns in sources:
        for column in columns:
            first, known = common.get(column.name, (source, column))
            if known.width != column.width:
                raise DataError(
                    f"the column '{column.name}' has another width in '{source}' ({column}) than in '{first}' "
                    f"({known}); give all sources the same."
                )
            common[column.name] = first, replace(known, is_integer=known.is_integer and column.is_integer)
    return tuple(column for _, column in common.values())


class ColumnWriter:
    """Collects the values of all rows in order. They wait on disk, as float64, until their types are known."""

    def __init__(self, files: Mapping[str, IO[bytes]]) -> None:
        self.types = ColumnTypes()
        self._files = files

    def add(self, values: Values, place: str) -> None:
        """Add a row's values. Raises DataError."""
        self.types.add(values, place)
        for name, numbers in values.items():
            self._files[name].write(numbers.astype(np.float64, copy=False).tobytes())

    def write(self, file: IO[bytes]) -> str:
        """Write all columns, and return the hash of their types and values."""
        hashed = RunningDigest()
        for column in self.types.columns:
            hashed.add(f"{column} {column.name in self.types.of_tokens}")
            waiting = self._files[column.name]
            waiting.seek(0)
            while block := waiting.read(_BLOCK_BYTES):
                stored = np.frombuffer(block, np.float64).astype(_stored_type(column)).tobytes()
                hashed.add(stored)
                file.write(stored)
        return hashed.hex()


@contextmanager
def writing_columns(names: Sequence[str], folder: Path | None) -> Iterator[ColumnWriter]:
    """Yield a writer with temporary files in this folder, since the system's may be in memory. Raises OSError."""
    with ExitStack() as stack:
        yield ColumnWriter({name: stack.enter_context(tempfile.TemporaryFile(dir=folder)) for name in names})


def _stored_type(column: Column) -> str:
    return "<i4" if column.is_integer else "<f4"


@dataclass(frozen=True, eq=False)
class StoredColumn:
    """One column of a corpus."""

    type: Column
    is_of_tokens: bool
    values: Numbers
    """A read-only memory map, whose first dimension is the tokens or the rows."""


def load_columns(path: Path, record: CorpusRecord) -> tuple[StoredColumn, ...]:
    """Return the columns in a file of ids."""
    # Skip the ids, and the index with its two numbers for each document. All have 4 bytes.
    offset = 4 * (record.tokens + 2 * record.documents)
    columns = []
    for column in map(Column.parse, record.columns):
        is_of_tokens = column.name in record.token_columns
        length = record.tokens if is_of_tokens else record.documents
        shape = (length, column.width) if column.width else (length,)
        values = np.memmap(path, _stored_type(column), "r", offset, shape).view(np.ndarray)
        columns.append(StoredColumn(column, is_of_tokens, values))
        offset += values.nbytes
    return tuple(columns)
