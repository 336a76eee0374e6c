"""Reads PDF and Word files. Each gives the documents that a text file with its text would."""

from __future__ import annotations

import io
import os
from collections import Counter
from collections.abc import Callable, Iterator
from typing import BinaryIO

from orchestrator.data.errors import BadDocumentError
from orchestrator.data.formats.reading import Reading
from orchestrator.data.formats.streams import seekable
from orchestrator.data.formats.text import text_documents
from orchestrator.data.notes import Topic
from orchestrator.readers.documents.pdf import pdf_text
from orchestrator.readers.documents.word import word_text

MAX_BYTES = 512 * 2**20


def read_pdf(stream: BinaryIO, field: str, path: str, reading: Reading) -> Iterator[bytes]:
    """Yield the text of a PDF file. Raises DataError."""
    return _documents(pdf_text, stream, path, reading)


def read_word(stream: BinaryIO, field: str, path: str, reading: Reading) -> Iterator[bytes]:
    """Yield the text of a Word file. Raises DataError."""
    return _documents(word_text, stream, path, reading)


def _documents(
    text_of: Callable[[BinaryIO, str, Counter[str]], str], stream: BinaryIO, path: str, reading: Reading
) -> Iterator[bytes]:
    name = os.path.basename(path)
    removed: Counter[str] = Counter()
    with seekable(stream) as file:
        if file.seek(0, os.SEEK_END) > MAX_BYTES:
            raise BadDocumentError(
                f"{path} has more than {MAX_BYTES >> 20} MiB, which is the limit of a document; divide it."
            )
        text = text_of(file, path, removed)
    for what, number in removed.items():
        reading.notes.add(Topic.REMOVED, what, name, number)
    reading.notes.add(Topic.LEFT, "empty", name, int(not text))
    yield from text_documents(io.BytesIO(text.encode("utf-8", "replace")))
