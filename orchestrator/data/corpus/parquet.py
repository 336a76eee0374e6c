"""Reads Parquet files, through the optional `pyarrow` package."""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from typing import Any, BinaryIO

from orchestrator.data.corpus.conversations import Document
from orchestrator.data.corpus.reading import Reading
from orchestrator.data.corpus.rows import has_document, no_field, table_documents
from orchestrator.data.corpus.streams import seekable
from orchestrator.data.errors import DataError

_ROWS_AT_ONCE = 256


def read_parquet(stream: BinaryIO, field: str, path: str, reading: Reading | None = None) -> Iterator[Document]:
    """Yield the document of each row. Raises DataError when the field or the package is missing."""
    try:
        parquet = importlib.import_module("pyarrow.parquet")
    except ImportError as error:
        raise DataError(f"{path} is a Parquet file, which needs the package `pyarrow`: pip install pyarrow.") from error
    notes = (reading or Reading()).notes
    with seekable(stream) as file:
        table = parquet.ParquetFile(file)
        names = table.schema_arrow.names
        if not has_document(names, field):
            raise no_field(path, field, names)

        def rows(columns: list[str]) -> Iterator[tuple[str, dict[str, Any]]]:
            read = (row for batch in table.iter_batches(_ROWS_AT_ONCE, columns=columns) for row in batch.to_pylist())
            return ((f"{path}, row {number}", row) for number, row in enumerate(read, start=1))

        yield from table_documents(names, rows, field, notes)
