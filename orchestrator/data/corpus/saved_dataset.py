"""Folders that `save_to_disk` of the `datasets` package has written, through the optional `pyarrow` package."""

from __future__ import annotations

import dataclasses
import importlib
import json
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any

from orchestrator.data.corpus.file_search import Listing
from orchestrator.data.corpus.files import TextFiles, readable
from orchestrator.data.errors import DataError
from orchestrator.data.formats.arrow_rows import arrow_rows
from orchestrator.data.formats.formats import check_pointer
from orchestrator.data.formats.reading import Reading
from orchestrator.data.notes import Topic
from orchestrator.data.rows.documents import Document
from orchestrator.data.rows.rows import has_document, no_field, reads_ids, table_documents

_STATE = "state.json"
_ROWS_AT_ONCE = 256


def saved_files(listing: Listing, source: str, reading: Reading) -> Listing | None:
    """Return the Arrow files of a saved dataset, or of its train split, in their order; None for other files."""
    states = [name for name in listing.names if name.endswith(_STATE) and name.count("/") <= 1]
    folders = [name.removesuffix(_STATE) for name in states if name.rpartition("/")[2] == _STATE]
    folders = [
        candidate
        for candidate in folders
        if any(n.startswith(candidate) and n.endswith(".arrow") for n in listing.names)
    ]
    if not folders:
        return None
    folder = next((candidate for candidate in ("", "train/") if candidate in folders), None)
    if folder is None:
        raise DataError(
            f"data.source '{source}' has saved datasets, but none is called train; name one, such as "
            f"{source.rstrip('/')}/{folders[0][:-1]}."
        )
    for other in folders:
        reading.notes.add(Topic.LEFT, "another split", other, other != folder)
    with readable(listing.folder + folder + _STATE):
        state = json.loads(listing.file_system.cat_file(listing.folder + folder + _STATE))
        names = [folder + file["filename"] for file in state["_data_files"]]
    if missing := sorted(set(names) - set(listing.names)):
        raise DataError(f"data.source '{source}' lacks {missing[0]}, which its {_STATE} names; copy the whole folder.")
    return dataclasses.replace(listing, names=names)


class SavedDataset(TextFiles):
    """A corpus of the rows in the Arrow files that `saved_files` has returned."""

    @cached_property
    def columns(self) -> list[str]:
        """The names of the dataset's columns. Raises DataError."""
        with self._reader(0, next(self._each_name())) as reader:
            return list(reader.schema.names)

    @property
    def has_ids(self) -> bool:
        """Whether `input_ids` are read: if `data.field` names them, or there is no text."""
        return reads_ids(self.columns, self._field)

    def __iter__(self) -> Iterator[Document]:
        """Yield the document of each row. Raises DataError."""
        names = self.columns
        field = self._field
        if not has_document(names, field):
            raise no_field(f"data.source '{self._source}'", field, names)
        yield from table_documents(names, self.rows, field, self._reading.notes, self._reading.columns)

    def rows(self, columns: list[str]) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield these columns of each row, after its place. Raises DataError."""
        has_ids = self.has_ids
        for file_number, name in enumerate(self._each_name()):
            self._reading.notes.add(Topic.TAKEN, f"a saved dataset's {', '.join(columns)}", name)
            with self._reader(file_number, name) as reader:
                parts = (
                    batch.select(columns).slice(start, _ROWS_AT_ONCE)
                    for batch in reader
                    for start in range(0, len(batch), _ROWS_AT_ONCE)
                )
                read = (row for part in parts for row in arrow_rows(part, as_arrays=has_ids))
                for number, row in enumerate(read, start=1):
                    yield f"{self._listing.folder}{name}, row {number}", row

    @contextmanager
    def _reader(self, number: int, name: str) -> Iterator[Any]:
        path = self._listing.folder + name
        with readable(path), self._open(path) as file:
            self._position = number, file
            check_pointer(file.read(256), path)
            file.seek(0)
            try:
                ipc = importlib.import_module("pyarrow.ipc")
            except ImportError as error:
                raise DataError(
                    f"data.source '{self._source}' is a saved dataset, which needs the package `pyarrow`: pip install "
                    "pyarrow."
                ) from error
            yield ipc.open_stream(file)

    def _check_name(self, path: str) -> None:
        """Accept any name, since all are Arrow files."""
