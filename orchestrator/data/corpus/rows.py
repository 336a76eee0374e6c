"""Reads documents from rows: lines of JSON, a JSON array, a table in CSV or Parquet, a dataset."""

from __future__ import annotations

import csv
import importlib
import io
import json
import sys
from collections.abc import Iterator, Mapping
from typing import BinaryIO

from orchestrator.data.corpus.conversations import FIELDS, Document, conversation_in, field_name, has_conversation
from orchestrator.data.corpus.text import as_utf8
from orchestrator.data.errors import DataError

_ROWS_AT_ONCE = 1024


def document_in(row: object, field: str, place: str) -> Document:
    """Return the text in a row's field, or else its conversation. Raises DataError when it has neither."""
    if isinstance(row, Mapping) and not isinstance(row.get(field), str):
        if has_conversation(row) and _is_blank(row):
            return b""
        if (conversation := conversation_in(row, field, place)) is not None:
            return conversation
        if FIELDS & row.keys():
            raise DataError(
                f"{place} has no text in the field '{field}' (it has: {', '.join(sorted(map(str, row)))}); set "
                "data.field, or for a conversation give it messages, prompt and completion, or instruction and output."
            )
    return text_in(row, field, place)


def _is_blank(row: Mapping[object, object]) -> bool:
    """Whether this is an empty row of a table, or a line of spaces in it."""
    cells = [cell for cell in row.values() if cell is not None]
    return bool(cells) and all(isinstance(cell, str) and not cell.strip() for cell in cells)


def text_in(row: object, field: str, place: str) -> bytes:
    """Return the text in a row's field as UTF-8. Raises DataError, which begins with `place`, when there is none."""
    text = row.get(field) if isinstance(row, Mapping) else None
    if not isinstance(text, str):
        known = f" (it has: {', '.join(sorted(map(str, row)))})" if isinstance(row, Mapping) and row else ""
        raise DataError(f"{place} has no text in the field '{field}'{known}; set data.field, or leave it out.")
    return text.encode("utf-8", "replace")


def read_json(stream: BinaryIO, field: str, path: str) -> Iterator[Document]:
    """Yield the document of each row.

    A row is a line with a JSON object, or an element of the JSON array that the file consists of, or the file's only
    object. Only the first form is read in bounded memory. Raises DataError with file and line number when something is
    not valid JSON, or is an object without text in the field or a conversation.
    """
    stream, is_first = as_utf8(stream), True
    for number, line in enumerate(stream, start=1):
        text = line.strip()
        if is_first and (text.startswith(b"[") or _continues(text)):
            yield from _whole(line + stream.read(), field, path, number)
        elif text:
            yield document_in(_parsed(text, path, number), field, f"{path}, line {number}")
        is_first &= not text


def begins_with_row(beginning: bytes, field: str) -> bool:
    """Whether the first line of a file is a JSON object with text in `field`, whatever the file's name says."""
    line = as_utf8(io.BytesIO(beginning)).read().lstrip().partition(b"\n")[0]
    if not line.startswith(b"{"):
        return False
    try:
        row = json.loads(line)
    except (ValueError, RecursionError):
        return False
    return isinstance(row, dict) and isinstance(row.get(field), str)


def _continues(line: bytes) -> bool:
    """Whether a JSON object begins in this line and goes on in the next one."""
    if not line.startswith(b"{"):
        return False
    try:
        json.loads(line)
    except json.JSONDecodeError as error:
        return error.pos >= len(error.doc)
    except ValueError:
        return False
    return False


def _whole(content: bytes, field: str, path: str, first_line: int) -> Iterator[Document]:
    """Yield the documents of a JSON array, or of one object over several lines."""
    value = _parsed(content, path, first_line)
    if isinstance(value, list):
        for number, row in enumerate(value, start=1):
            yield document_in(row, field, f"{path}, element {number}")
    else:
        yield document_in(value, field, path)


def _parsed(text: bytes, path: str, first_line: int) -> object:
    try:
        return json.loads(text)
    except ValueError as error:
        line = first_line + (error.lineno - 1 if isinstance(error, json.JSONDecodeError) else 0)
        convert = ", or convert the file to UTF-8" if isinstance(error, UnicodeDecodeError) else ""
        raise DataError(
            f"{path}, line {line} is not valid JSON ({error}); repair the line or remove it{convert}."
        ) from error


def read_csv(stream: BinaryIO, field: str, path: str) -> Iterator[Document]:
    """Yield the document of each row of a table whose first row has the names of its columns.

    Raises DataError when it has neither the column `field` nor conversations, or a row is shorter.
    """
    text = io.TextIOWrapper(as_utf8(stream), newline="")
    csv.field_size_limit(sys.maxsize >> 32)  # the default of 128 kB is less than a long document
    table = csv.DictReader(text, delimiter="\t" if ".tsv" in path.lower() else ",")
    for row in table:
        yield document_in(row, field, f"{path}, line {table.line_num}")


def read_parquet(stream: BinaryIO, field: str, path: str) -> Iterator[Document]:
    """Yield the document of each row of a Parquet file, which is read into memory.

    Raises DataError when the field or the package is missing.
    """
    try:
        parquet = importlib.import_module("pyarrow.parquet")
    except ImportError as error:
        raise DataError(f"{path} is a Parquet file, which needs the package `pyarrow`: pip install pyarrow.") from error
    table = parquet.ParquetFile(io.BytesIO(stream.read()))
    names = table.schema_arrow.names
    if field not in names and not has_conversation(names):
        document_in(dict.fromkeys(names), field, path)
    columns = [name for name in names if name == field or (field_name(name) in FIELDS and has_conversation(names))]
    number = 0
    for batch in table.iter_batches(_ROWS_AT_ONCE, columns=columns):
        for row in batch.to_pylist():
            number += 1
            yield document_in(row, field, f"{path}, row {number}")
