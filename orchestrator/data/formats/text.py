"""Reads text files: their line ends, and their division into documents."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from typing import BinaryIO

from orchestrator.data.formats.encodings import SAMPLE_BYTES, is_binary, is_utf8, not_text, not_utf8
from orchestrator.data.formats.reading import END_OF_TEXT, Reading
from orchestrator.data.formats.streams import blocks_of
from orchestrator.data.notes import Topic
from orchestrator.data.rows.embedded_pictures import PICTURES, PictureFilter

MAX_DOCUMENT_BYTES = 4 * 2**20
"""Maximum size of a document from a text file, in bytes. It limits the memory for reading."""
_NOT_ASCII = bytes(range(128, 256))
_MIN_INVALID = 4
"""Invalid UTF-8 sequences below which text is accepted, unless they are in words. A lower number refuses text with a
stray byte."""
_IN_A_WORD = re.compile(rb"[A-Za-z0-9][\x80-\xff]|[\x80-\xff][A-Za-z0-9\x80-\xff]")


def with_unix_lines(stream: BinaryIO) -> Iterator[bytes]:
    """Yield the blocks of a stream with `\\n` in place of `\\r\\n` and `\\r`."""
    after_return = False
    for block in blocks_of(stream):
        rest = block.removeprefix(b"\n") if after_return else block
        after_return = block.endswith(b"\r")
        yield rest.replace(b"\r\n", b"\n").replace(b"\r", b"\n") if b"\r" in rest else rest


def read_text(stream: BinaryIO, field: str, path: str, reading: Reading) -> Iterator[bytes]:
    """Yield the documents of a text in UTF-8, with `\\n` at line ends. Raises DataError when it is not text."""
    mark = END_OF_TEXT.encode() if reading.split_at_marks else b""
    line = 1
    before = b""
    without_pictures = PictureFilter()
    for document in _divided(with_unix_lines(stream), MAX_DOCUMENT_BYTES, mark):
        line += before.count(b"\n")
        _check_text(document, path, line, reading)
        before = document
        if (plain := without_pictures(document)) == document or plain.strip():
            yield plain
    reading.notes.add(Topic.REMOVED, PICTURES, os.path.basename(path), without_pictures.count)


def text_documents(stream: BinaryIO, limit: int = MAX_DOCUMENT_BYTES) -> Iterator[bytes]:
    """Yield a text file as one document, or as several of at most `limit` bytes that end at a line's end.

    The result depends only on the content, not on how many bytes each read returns. A line longer than `limit` is
    split between two characters.
    """
    return _divided(blocks_of(stream), limit, b"")


def _divided(blocks: Iterable[bytes], limit: int, mark: bytes) -> Iterator[bytes]:
    """Divide a text as `text_documents` does. A `mark` ends a document anyway, so a cut there is preferred."""
    waiting = b""
    for block in blocks:
        waiting += block
        while len(waiting) > limit:
            marked = waiting.rfind(mark, 0, limit) if mark else -1
            cut = marked + len(mark) if marked >= 0 else waiting.rfind(b"\n", 0, limit) + 1
            cut = cut or _character_end(waiting, limit)
            yield waiting[:cut]
            waiting = waiting[cut:]
    if waiting:
        yield waiting


def _character_end(text: bytes, limit: int) -> int:
    """Return the last place up to `limit` where a character of UTF-8 text begins; `limit` if there is none near."""
    near = range(limit, max(0, limit - 4), -1)
    return next((place for place in near if text[place] & 0b1100_0000 != 0b1000_0000), limit)


def _check_text(document: bytes, path: str, first_line: int, reading: Reading) -> None:
    """Raise DataError when a document is binary, or text in another encoding than UTF-8."""
    if is_binary(document[:SAMPLE_BYTES]):
        raise not_text(path)
    try:
        document.decode()
    except UnicodeDecodeError:
        text = document.decode("utf-8", "replace")
        invalid = text.count("\ufffd") - document.count("\ufffd".encode())
        beyond_ascii = len(text) - len(document.translate(None, _NOT_ASCII))
        # It is another encoding if most characters beyond ASCII are invalid, and they are not just a few stray bytes.
        is_other = 2 * invalid > beyond_ascii and (invalid >= _MIN_INVALID or _IN_A_WORD.search(document))
        if is_other and not is_utf8(reading.encoding):
            raise not_utf8(path, document, first_line) from None
        reading.notes.add(Topic.INVALID, "", os.path.basename(path), invalid)
