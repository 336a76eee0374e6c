"""Reads containers of records that are text themselves: mailboxes, wikiextractor's files and Stack Exchange's dumps.

Each record gives one document, without the container's markup.
"""

from __future__ import annotations

import email
import email.policy
import os
import re
from collections.abc import Iterator
from html.parser import HTMLParser
from typing import BinaryIO
from xml.etree import ElementTree

from orchestrator.data.errors import DataError
from orchestrator.data.formats.reading import Reading
from orchestrator.data.formats.sniffing import ARTICLE, ENVELOPE
from orchestrator.data.notes import Topic
from orchestrator.data.rows.limits import MAX_ROW_BYTES, row_too_large

_EMPTY = "with an empty or null text"


def read_mailbox(stream: BinaryIO, field: str, path: str, reading: Reading) -> Iterator[bytes]:
    """Yield the subject and the text of each message. Raises DataError."""
    name = os.path.basename(path)
    for line, record in _records(stream, path, ENVELOPE):
        place = f"{name}, line {line}"
        try:
            text, attachments = _message_text(record)
        except ValueError, LookupError, AttributeError, TypeError, RecursionError:  # `email` has no error of its own
            reading.notes.add(Topic.SKIPPED, "with a damaged message", place)
            continue
        reading.notes.add(Topic.REMOVED, "attachments", name, attachments)
        reading.notes.add(Topic.INVALID, "", name, text.count("\ufffd"))
        if text:
            yield text.encode("utf-8", "replace")
        else:
            reading.notes.add(Topic.SKIPPED, _EMPTY, place)


def read_articles(stream: BinaryIO, field: str, path: str, reading: Reading) -> Iterator[bytes]:
    """Yield each article that wikiextractor has written. Raises DataError."""
    for line, record in _records(stream, path, ARTICLE):
        text = re.sub(rb"(?m)^</doc>$", b"", record.replace(b"\r\n", b"\n")).strip()
        if text:
            yield text.replace(b"&lt;", b"<").replace(b"&gt;", b">").replace(b"&amp;", b"&")
        else:
            reading.notes.add(Topic.SKIPPED, _EMPTY, f"{os.path.basename(path)}, line {line}")


def read_posts(stream: BinaryIO, field: str, path: str, reading: Reading) -> Iterator[bytes]:
    """Yield each post or comment of Stack Exchange's dump, which has one on each line. Raises DataError."""
    for number, line in _lines(stream, path):
        start = line.find(b"<row ")
        if start < 0:
            continue
        try:
            row = ElementTree.fromstring(line[start : line.rfind(b"/>") + 2])
        except ElementTree.ParseError as error:
            raise DataError(
                f"{path}, line {number} is no whole row of Stack Exchange's dump; download it again, or set "
                "data.format=text to learn its markup."
            ) from error
        if text := _joined(row.get("Title", ""), _visible_text(row.get("Body", "")), row.get("Text", "")):
            yield text.encode("utf-8", "replace")
        else:
            reading.notes.add(Topic.SKIPPED, _EMPTY, f"{os.path.basename(path)}, line {number}")


def _lines(stream: BinaryIO, path: str) -> Iterator[tuple[int, bytes]]:
    for number, line in enumerate(iter(lambda: stream.readline(MAX_ROW_BYTES + 1), b""), start=1):
        if len(line) > MAX_ROW_BYTES:
            raise row_too_large(f"{path}, line {number}")
        yield number, line


def _records(stream: BinaryIO, path: str, header: re.Pattern[bytes]) -> Iterator[tuple[int, bytes]]:
    """Yield the number of each header's line, and the lines up to the next header. The file begins with one."""
    start = 1
    record = bytearray()
    for number, line in _lines(stream, path):
        if not header.fullmatch(line):
            record += line
            if len(record) > MAX_ROW_BYTES:
                raise row_too_large(f"{path}, line {start}")
        elif number > 1:
            yield start, bytes(record)
            start = number
            record.clear()
    yield start, bytes(record)


def _message_text(record: bytes) -> tuple[str, int]:
    """Return what a mail program shows of a message, and the number of its attachments."""
    message = email.message_from_bytes(re.sub(rb"(?m)^>(>*From )", rb"\1", record), policy=email.policy.default)
    text = ""
    if (body := message.get_body(("plain", "html"))) is not None:
        content = body.get_payload(decode=True)
        assert isinstance(content, bytes)
        charset = body.get_content_charset("us-ascii")
        try:
            text = content.decode("utf-8" if charset == "us-ascii" else charset)
        except UnicodeDecodeError, LookupError:
            text = content.decode("utf-8", "replace")
        text = text.replace("\r\n", "\n")
        if body.get_content_subtype() == "html":
            text = _visible_text(text)
    return _joined(str(message.get("Subject", "")), text), len(list(message.iter_attachments()))


def _joined(*parts: str) -> str:
    return "\n\n".join(part.strip() for part in parts if part.strip())


def _visible_text(html: str) -> str:
    parser = _VisibleText()
    parser.feed(html)
    parser.close()
    return "".join(parser.pieces)


class _VisibleText(HTMLParser):
    """Collects the text of HTML with its own white space, which code needs. A block begins a new line."""

    _BLOCKS = frozenset(["p", "div", "pre", "li", "tr", "blockquote", "hr", "h1", "h2", "h3", "h4", "h5", "h6"])
    _HIDDEN = frozenset({"script", "style", "title"})

    def __init__(self) -> None:
        super().__init__()
        self.pieces: list[str] = []
        self._is_hidden = False

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self._is_hidden = tag in self._HIDDEN
        is_in_line = bool(self.pieces) and not self.pieces[-1].endswith("\n")
        if tag == "br" or (tag in self._BLOCKS and is_in_line):
            self.pieces.append("\n")
        elif tag in ("td", "th") and is_in_line:
            self.pieces.append("\t")

    def handle_endtag(self, tag: str) -> None:
        self._is_hidden = False

    def handle_data(self, data: str) -> None:
        if not self._is_hidden:
            self.pieces.append(data)
