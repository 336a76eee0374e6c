"""Reads tables of text as spreadsheets export them and people type them. A row is read whole or refused.

The separator is the one with which a line names the column of `data.field`, and that line is the header.
`csv.Sniffer` goes by the cells instead, which misleads it in prose: it takes apostrophes for quotes and commas for
separators, and finds nothing below a title or in a single column.

    sep=;               optional: Excel's line that names the separator
    Reviews of 2025     titles above the header are skipped
    id;text             the header, which `_find_header` finds
    1;"Good; cheap"     rows, which `_Rows` reads
    2;"No" she said     quotes that do not enclose a cell stay text
    3;Good; cheap       refused, because a cell too many may be the rest of the text
"""

from __future__ import annotations

import csv
import io
import os
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, islice
from typing import BinaryIO

from orchestrator.data.errors import DataError
from orchestrator.data.formats.encodings import not_utf8
from orchestrator.data.formats.reading import Reading
from orchestrator.data.formats.sniffing import HEADER_LINES, SEPARATORS
from orchestrator.data.notes import Topic
from orchestrator.data.rows.conversation_shapes import has_conversation
from orchestrator.data.rows.documents import Document
from orchestrator.data.rows.field_paths import matching_names
from orchestrator.data.rows.limits import MAX_ROW_BYTES, row_too_large
from orchestrator.data.rows.numbers import ID_COLUMNS
from orchestrator.data.rows.rows import USUAL_FIELDS, documents_in, has_document, no_field, reads_ids

_NAMED_SEPARATOR = re.compile(r'"?sep=(\\t|[^"\r\n])"?[,;\t]*\s*', re.IGNORECASE)
"""A first line that tells Excel the separator."""
_MAX_HEADER = 2**16
_FENCE = "```"
"""The fence that ends a table that was copied out of Markdown."""
_HAS_DIGIT = re.compile(r"\d")


@dataclass(frozen=True)
class _Header:
    """The line with the names of the columns."""

    names: list[str]
    separator: str
    is_spaced: bool
    """A space follows each separator, and is not part of the cell."""
    line_end: str

    def reader(self, lines: Iterable[str]) -> Iterator[list[str]]:
        return csv.reader(lines, delimiter=self.separator, skipinitialspace=self.is_spaced, strict=True)


def read_table(stream: BinaryIO, field: str, path: str, reading: Reading) -> Iterator[Document]:
    """Yield the document of each row of a table in UTF-8. Raises DataError with the file and the row's line."""
    csv.field_size_limit(max(csv.field_size_limit(), 2 * MAX_ROW_BYTES))  # the default is less than a long document
    lines = _lines(stream, path)
    file = os.path.basename(path)
    head = list(islice(lines, 1))
    while head and len(head) < HEADER_LINES and len(head[-1]) < _MAX_HEADER and (line := next(lines, "")):
        head.append(line)
    separators = ["\t", *SEPARATORS] if ".tsv" in file.lower() else list(SEPARATORS)
    if head and (named := _NAMED_SEPARATOR.fullmatch(head[0])):
        head[0] = "\n"
        separators = [named[1].replace("\\t", "\t")]
    if not any(map(_is_filled, head)) and not any(map(_is_filled, lines)):
        return
    above, header = _find_header(head, separators, field, path)
    for name in (*reading.columns, *(ID_COLUMNS if reads_ids(header.names, field) else ())):
        _check_once(header, name, f"{path}, line {above + 1}")
    reading.notes.add(Topic.SKIPPED, "above a header", file, sum(map(_is_filled, head[:above])))
    for line_number, cells in _Rows(chain(head[above + 1 :], lines), above + 1, header, field, path):
        if len(cells) > 1 and [cell.lstrip("\ufeff") for cell in cells] == header.names:
            reading.notes.add(Topic.SKIPPED, "repeating a header", f"{file}, line {line_number}")
        else:
            row = dict(zip(header.names, cells, strict=False))
            place = f"{path}, line {line_number}"
            yield from documents_in(row, field, place, reading.notes, is_table=True, columns=reading.columns)


def _is_filled(line: str) -> bool:
    return bool(line.strip(',;|"\t\r\n \ufeff\x1a\xa0'))


def _lines(stream: BinaryIO, path: str) -> Iterator[str]:
    text = io.TextIOWrapper(stream, "utf-8", "surrogateescape", newline="")
    for number, line in enumerate(iter(lambda: text.readline(MAX_ROW_BYTES + 1), ""), start=1):
        if not line.isascii():
            try:
                line.encode()
            except UnicodeEncodeError:
                raise not_utf8(path, line.encode("utf-8", "surrogateescape"), number) from None
        if len(line) > MAX_ROW_BYTES:
            raise row_too_large(f"{path}, line {number}")
        yield line


def _cells(line: str, separator: str, is_spaced: bool) -> list[str]:
    return next(csv.reader([line[:_MAX_HEADER]], delimiter=separator, skipinitialspace=is_spaced), [])


def _as_header(line: str, separator: str) -> _Header:
    others = _cells(line, separator, False)[1:]
    is_spaced = bool(others) and all(name.startswith(" ") for name in others)
    return _Header(_cells(line, separator, is_spaced), separator, is_spaced, line[len(line.rstrip("\r\n")) :])


def _find_header(head: list[str], separators: list[str], field: str, path: str) -> tuple[int, _Header]:
    """Return the number of lines above the header, and the header.

    It is the first line that, with one of the separators, names a column with a document. Raises DataError if there is
    none, or if the lines above it look like rows, and neither like titles nor set apart by a blank line.
    """
    readings = [[_as_header(line, separator) for separator in separators] for line in head]
    fitting = [
        (number, header)
        for number, headers in enumerate(readings)
        if (header := next((candidate for candidate in headers if has_document(candidate.names, field)), None))
    ]
    first = next((number for number, line in enumerate(head) if _is_filled(line)), 0)
    if not fitting:
        raise _no_header(readings, first, field, path)
    number, header = fitting[0]
    if _filled(header.names) == 1 and field not in header.names:  # perhaps the title "Text"
        number, header = next(
            ((at, candidate) for at, candidate in fitting[1:2] if field in candidate.names), fitting[0]
        )
    titles = [_cells(line, header.separator, header.is_spaced) for line in head[:number] if _is_filled(line)]
    is_apart = not titles or not _is_filled(head[number - 1])
    are_titles = all(_filled(cells) < max(2, _filled(header.names)) or _is_prose(cells) for cells in titles)
    if not (is_apart or (are_titles and (_filled(header.names) > 1 or len(titles) <= 3))):
        raise DataError(
            f"{path}, line {number + 1} may be the header, but the lines above it look like rows; remove them, or set "
            f"data.field to a column of line {first + 1}."
        )
    _check_once(header, field, f"{path}, line {number + 1}")
    return number, header


def _check_once(header: _Header, column: str, place: str) -> None:
    twice = [name for name in header.names if name in matching_names(header.names, column)]
    if len(twice) > 1:
        raise DataError(f"{place} has {len(twice)} columns named '{column}'; rename all but one.")


def _filled(cells: list[str]) -> int:
    """Return the number of cells that are not blank."""
    return sum(bool(cell.strip()) for cell in cells)


def _is_prose(cells: list[str]) -> bool:
    """Whether these cells are rather a comment, a sentence with commas or `Exported,2024` than names of columns."""
    later = [cell for cell in cells[1:] if cell.strip()]
    return cells[0].startswith("#") or cells[0].endswith(":") or all(re.match(r" |\d", cell) for cell in later)


def _no_header(readings: list[list[_Header]], first: int, field: str, path: str) -> DataError:
    """Return the error that lists the names in the line that is likeliest the header."""
    widest = [max(headers, key=lambda header: _filled(header.names)) for headers in readings]
    usual = (at for at, header in enumerate(widest) if any(matching_names(header.names, name) for name in USUAL_FIELDS))
    number = next(usual, first)
    names = [name for name in widest[number].names if name.strip()]
    return no_field(f"{path}, line {number + 1}", field, names, ", add a first line that names the columns")


class _Rows:
    """The rows below a header that are not blank, each with the number of its first line."""

    def __init__(self, lines: Iterable[str], before: int, header: _Header, field: str, path: str) -> None:
        self._lines = lines
        self._header = header
        self._field = field
        self._path = path
        self._line = self._start = before
        """Numbers of the latest line, and of the first one of its row."""
        # First line of the row, and the characters of all its lines.
        self._first = ""
        self._size = 0
        self._short: list[str] = []
        """The cells of the previous row, if it had too few."""
        names = header.names
        self._named = max(number for number, name in enumerate(names, start=1) if name.strip())
        """The number of columns up to the last one that has a name."""
        is_last = matching_names(names[self._named - 1 : self._named], field) or has_conversation(names)
        self._width = self._named if is_last else len(names)
        """The cells that a row may fill. Further ones may be the rest of a text with an unquoted separator."""

    def __iter__(self) -> Iterator[tuple[int, list[str]]]:
        reader = self._header.reader(self._counted())
        line_end = self._header.line_end
        while True:
            self._size = 0
            try:
                cells = next(reader)
            except StopIteration:
                return
            except csv.Error as error:
                cells = self._with_quotes_as_text(str(error))
            if not any(cell.strip().strip("\x1a") for cell in cells) or cells == [_FENCE]:
                continue
            if self._line > self._start and line_end != "\n":
                cells = [cell.replace(line_end, "\n") for cell in cells]
            yield self._start, cells if len(cells) == self._width and not self._short else self._fitted(cells)

    def _counted(self) -> Iterator[str]:
        """Yield the lines to the CSV reader, and keep track of where the row begins and how large it is."""
        for line in self._lines:
            self._line += 1
            if not self._size:
                self._start = self._line
                self._first = line
            self._size += len(line)
            if self._size > MAX_ROW_BYTES:
                raise row_too_large(self._place, "close its quote, ")
            yield line

    @property
    def _place(self) -> str:
        return f"{self._path}, line {self._start}"

    def _with_quotes_as_text(self, error: str) -> list[str]:
        """Return the cells of a line such as `7,"No" she said`, which was written without quoting."""
        if self._line > self._start or "end of data" in error:
            closes = "is never closed" if "end of data" in error else f"is still open in line {self._line}"
            raise DataError(f'{self._place} has a quote that {closes}; close it, and write a quote in a text as "".')
        line = self._first.rstrip("\r\n")
        cells = line.split(self._header.separator) if len(self._header.names) > 1 else [line]
        is_quoted = any(cell.strip().startswith('"') and cell.strip().endswith('"') for cell in cells)
        if is_quoted or '\\"' in line or '""' in line or len(cells) != len(self._header.names):
            raise DataError(
                f'{self._place} has text after a closing quote; quote the whole cell, and write a quote in it as "".'
            )
        return [cell.lstrip(" ") for cell in cells] if self._header.is_spaced else cells

    def _fitted(self, cells: list[str]) -> list[str]:
        """Return the cells of a row that may not fit the header. Raises DataError if text is at risk."""
        names = self._header.names
        before = self._short
        self._short = []
        if len(names) == 1 and len(cells) > 1 and self._line == self._start and not self._first.startswith('"'):
            return [self._first.rstrip("\r\n")]
        has = f"{self._place} has {len(cells)} cell{'s' if len(cells) > 1 else ''}, but the header has {self._named}"
        if _filled(cells[self._width :]):
            separators = SEPARATORS.get(self._header.separator, f"'{self._header.separator}'")
            raise DataError(f"{has}; put a text with {separators} in quotes, or name all columns.")
        if len(cells) >= self._named:
            return cells
        # Spreadsheets may leave out empty cells at the end of a row. A line break in a text makes two short rows, too.
        # Those together have one cell more than the header, and do not both begin with a number, such as an id.
        is_rest = len(before) + len(cells) - 1 == self._named and not all(
            _HAS_DIGIT.search(row[0]) for row in (before, cells) if row
        )
        if (before and is_rest) or not has_document(names[: len(cells)], self._field):
            raise DataError(f"{has}; put a text with line breaks in quotes, complete the row, or remove it.")
        self._short = cells
        return cells
