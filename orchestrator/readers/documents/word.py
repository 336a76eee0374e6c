"""Returns the text of a Word file, with its headings, lists and tables in the manner of Markdown."""

from __future__ import annotations

import re
import zipfile
import zlib
from collections import Counter
from html.parser import HTMLParser
from typing import Any, BinaryIO
from xml.etree.ElementTree import ParseError
from xml.parsers.expat import ExpatError

from orchestrator.data.errors import DataError
from orchestrator.readers.documents.reader_process import library, read_isolated
from orchestrator.readers.documents.word_parts import MAX_COLUMNS, NUMBER, as_shown, parsed_parts

NAME = "a Word document"
MAX_XML_BYTES = 32 * 2**20
"""The maximum size of a document's XML: about 2,000 pages. The library holds all of it, in up to 40 times its size."""

_PICTURES = "embedded pictures"
_DAMAGE = (
    zipfile.BadZipFile,
    zlib.error,
    ExpatError,
    ParseError,
    EOFError,
    OSError,
    ValueError,
    LookupError,
    RuntimeError,
)
_IGNORED = re.compile(r"An unrecognised element was ignored: .*?(\w+)")
_STRUCK = "~~"
_HEADINGS = ("h1", "h2", "h3", "h4", "h5", "h6")


def word_text(file: BinaryIO, path: str, removed: Counter[str]) -> str:
    """Return the text of a file that can seek, as if all tracked changes were accepted. Raises DataError.

    `removed` counts what it lacks.
    """
    library("mammoth", path, NAME)
    return read_isolated(_read, "mammoth", file, path, removed, MAX_XML_BYTES)


def _read(file: BinaryIO, path: str, removed: Counter[str], max_xml_bytes: int) -> str:
    mammoth = library("mammoth", path, NAME)

    def no_picture(_: object) -> list[Any]:
        removed[_PICTURES] += 1
        return []

    try:
        with zipfile.ZipFile(file) as archive:
            if sum(part.file_size for part in parsed_parts(archive)) > max_xml_bytes:
                raise DataError(
                    f"{path} has more than {max_xml_bytes >> 20} MiB of text and formatting, which is the limit; "
                    "divide it, or save its text as a text file."
                )
            shown, with_text = as_shown(archive, removed)
        result = mammoth.convert_to_html(shown, convert_image=no_picture, include_embedded_style_map=False)
    except DataError:
        raise
    except _DAMAGE as error:
        raise DataError(f"{path} is a damaged Word document; save it again in Word, or leave it out.") from error
    removed["the formulas of a Word document"] += any("oMath" in one.message for one in result.messages)
    for warning in result.messages:
        removed["symbols of unknown fonts"] += "w:sym element" in warning.message
        ignored = _IGNORED.fullmatch(warning.message)
        if ignored and ignored[1] in with_text and "oMath" not in ignored[1]:
            removed[f"text in Word's element {ignored[1][:40]}"] += 1
    writer = _TextWriter()
    writer.feed(result.value)
    writer.close()
    if not (text := writer.text()) and removed[_PICTURES]:
        raise DataError(f"{path} has only pictures, as is usual for a scan; let a program recognise their text.")
    return text and text + "\n"


class _TextWriter(HTMLParser):
    """Takes the few kinds of elements that mammoth writes."""

    def __init__(self) -> None:
        super().__init__()
        self._parts: list[str] = []
        self._lists: list[int | None] = []
        """For each open list, the number of its latest item; None if it has bullets."""
        self._tables = 0
        self._is_link_back = False
        self._marker: int | None = None
        """The place in `_parts` of the marker of a list's item, until its text begins."""
        self._column = 0
        self._cell = (0, 1, 1)
        """The open cell of the outermost table: its place in `_parts`, its rows and its columns."""
        self._merged: dict[int, tuple[int, int, str]] = {}
        """Column -> the further rows, the columns and the text of a cell that reaches down."""

    def text(self) -> str:
        lines = (line.rstrip() for line in "".join(self._parts).split("\n"))
        return re.sub(r"\n{3,}", "\n\n", "\n".join(lines)).strip()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag in _HEADINGS and not self._tables:
            self._parts.append("#" * int(tag[1]) + " ")
        elif tag in ("ul", "ol"):
            self._lists.append(0 if tag == "ol" else None)
        elif tag == "li":
            number = self._lists[-1] = None if self._lists[-1] is None else self._lists[-1] + 1
            start = "" if self._tables else "\n" + "  " * (len(self._lists) - 1)
            self._parts += [start, "- " if number is None else f"{number}. "]
            self._marker = len(self._parts) - 1
        elif tag == "table":
            self._tables += 1
        elif tag in ("td", "th"):
            if self._tables == 1:
                self._repeat_merged()
                spans = dict(attrs)
                columns = min(MAX_COLUMNS, max(1, int(spans.get("colspan") or 1)))
                self._cell = len(self._parts), int(spans.get("rowspan") or 1), columns
            self._parts.append("| ")
        elif tag == "br":
            self._parts.append(" " if self._tables else "\n")
        elif tag == "sup":  # or 10 to the power of 3 would be 103
            self._parts.append("^")
        elif tag == "s":
            if self._parts[-1:] == [_STRUCK]:  # the struck text goes on in another format
                self._parts.pop()
            else:
                self._parts.append(_STRUCK)
        elif tag == "input":
            self._parts.append("☒" if "checked" in dict(attrs) else "☐")
        elif tag == "a":
            self._is_link_back = bool(re.match(r"#(foot|end)note-ref-", dict(attrs).get("href") or ""))

    def handle_endtag(self, tag: str) -> None:
        if tag in ("ul", "ol"):
            self._lists.pop()
        self._tables -= tag == "table"
        if tag in ("td", "th") and self._tables == 1:
            self._end_cell()
        elif tag == "tr":
            if self._tables == 1:
                self._repeat_merged()
                self._column = 0
            self._parts.append("|\n" if self._tables == 1 else "| ")
        elif tag in ("p", "ul", "ol", "table", *_HEADINGS):
            self._parts.append(" " if self._tables else "" if self._lists else "\n\n")
        elif tag == "li" and self._tables:
            self._parts.append(" ")
        elif tag == "s":
            self._parts.append(_STRUCK)
        elif tag == "a":
            self._is_link_back = False

    def handle_data(self, data: str) -> None:
        if self._marker is not None and NUMBER.match(data):
            self._parts[self._marker] = ""
        self._marker = None
        if not self._is_link_back:
            self._parts.append(NUMBER.sub(lambda number: number[1] and f"{number[1]} ", data).replace("\xad", ""))

    def _end_cell(self) -> None:
        start, rows, columns = self._cell
        self._parts.append("| " * (columns - 1))
        if rows > 1:
            self._merged[self._column] = rows - 1, columns, "".join(self._parts[start:])
        self._column += columns

    def _repeat_merged(self) -> None:
        """Write the cells that reach down into the row here, so that each value stays under its heading."""
        while self._column in self._merged:
            rows, columns, text = self._merged.pop(self._column)
            if rows > 1:
                self._merged[self._column] = rows - 1, columns, text
            self._parts.append(text)
            self._column += columns
