"""Reads Parquet files, through the optional `pyarrow` package."""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from itertools import chain
from typing import Any, BinaryIO

from orchestrator.data.errors import DataError
from orchestrator.data.formats.arrow_rows import arrow_rows
from orchestrator.data.formats.ranged_file import expect
from orchestrator.data.formats.reading import Reading
from orchestrator.data.formats.streams import seekable
from orchestrator.data.rows.documents import Document
from orchestrator.data.rows.rows import has_document, no_field, reads_ids, table_documents

_ROWS_AT_ONCE = 256
_BUFFER_BYTES = 2**20
"""The size of pyarrow's buffer. Without one, it reads whole columns of a row group, and with `pre_buffer` those of all
groups."""
_OF_THE_STACK = frozenset({"content", "hexsha"})
"""The columns by which The Stack is known. Its text is in the first."""


def read_parquet(
    stream: BinaryIO, field: str, path: str, reading: Reading | None = None, part: tuple[int, int] = (0, 1)
) -> Iterator[Document]:
    """Yield the document of each row. Raises DataError when the field or the package is missing.

    With `part` (i, n), the row groups are divided into n ranges, and only range i is read.
    """
    try:
        parquet = importlib.import_module("pyarrow.parquet")
    except ImportError as error:
        raise DataError(f"{path} is a Parquet file, which needs the package `pyarrow`: pip install pyarrow.") from error
    reading = reading or Reading()
    with seekable(stream) as file:
        expect(file, ())
        table = parquet.ParquetFile(file, pre_buffer=False, buffer_size=_BUFFER_BYTES)
        names = table.schema_arrow.names
        if field == "text" and not has_document(names, field) and _OF_THE_STACK.issubset(names):
            field = "content"
        if not has_document(names, field):
            raise no_field(path, field, names)
        index, count = part
        groups = range(table.num_row_groups * index // count, table.num_row_groups * (index + 1) // count)
        before = sum(table.metadata.row_group(group).num_rows for group in range(groups.start))

        def rows(columns: list[str]) -> Iterator[tuple[str, dict[str, Any]]]:
            chunks = [list(_chunks(table.metadata.row_group(group), columns)) for group in groups]
            expect(file, chain.from_iterable(chunks), readers=max(map(len, chunks), default=1))
            batches = table.iter_batches(_ROWS_AT_ONCE, list(groups), columns, use_threads=False) if groups else ()
            read = (row for batch in batches for row in arrow_rows(batch, as_arrays=reads_ids(names, field)))
            return ((f"{path}, row {number}", row) for number, row in enumerate(read, start=before + 1))

        yield from table_documents(names, rows, field, reading.notes, reading.columns)


def _chunks(group: Any, columns: list[str]) -> Iterator[tuple[int, int]]:
    """Yield where a row group has these columns, with all that is nested in them."""
    for number in range(group.num_columns):
        chunk = group.column(number)
        if any(f"{chunk.path_in_schema}.".startswith(f"{name}.") for name in columns):
            start = chunk.dictionary_page_offset or chunk.data_page_offset
            yield start, start + chunk.total_compressed_size
