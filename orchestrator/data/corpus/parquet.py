"""Reads Parquet files, through the optional `pyarrow` package."""

from __future__ import annotations

import importlib
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from typing import BinaryIO

from orchestrator.data.corpus.conversations import FIELDS, Document, field_name, has_conversation
from orchestrator.data.corpus.pairs import PAIR_FIELD
from orchestrator.data.corpus.reading import MAX_ROW_BYTES, Reading, row_too_large
from orchestrator.data.corpus.rows import documents_in, has_document, matching_names, no_field
from orchestrator.data.errors import DataError

_ROWS_AT_ONCE = 256


def read_parquet(stream: BinaryIO, field: str, path: str, reading: Reading | None = None) -> Iterator[Document]:
    """Yield the document of each row. Raises DataError when the field or the package is missing."""
    try:
        parquet = importlib.import_module("pyarrow.parquet")
    except ImportError as error:
        raise DataError(f"{path} is a Parquet file, which needs the package `pyarrow`: pip install pyarrow.") from error
    notes = (reading or Reading()).notes
    with ExitStack() as stack:
        file = stream
        if not stream.seekable():  # the format's index is at the end
            file = stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(stream, file)
        file.seek(0)
        table = parquet.ParquetFile(file)
        names = table.schema_arrow.names
        if not has_document(names, field):
            raise no_field(path, field, names)
        wanted = matching_names(names, field)
        columns = [
            name
            for name in names
            if name in wanted or field == PAIR_FIELD or (field_name(name) in FIELDS and has_conversation(names))
        ]
        rows = (row for batch in table.iter_batches(_ROWS_AT_ONCE, columns=columns) for row in batch.to_pylist())
        for number, row in enumerate(rows, start=1):
            if any(isinstance(cell, str) and len(cell) > MAX_ROW_BYTES for cell in row.values()):
                raise row_too_large(f"{path}, row {number}")
            yield from documents_in(row, field, f"{path}, row {number}", notes)
