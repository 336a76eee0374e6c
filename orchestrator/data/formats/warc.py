"""Reads the texts in a WARC file, such as Common Crawl's WET files, through the optional `warcio` package."""

from __future__ import annotations

import importlib
import os
from collections.abc import Iterator
from typing import Any, BinaryIO

from orchestrator.data.errors import DataError
from orchestrator.data.formats.reading import Reading
from orchestrator.data.notes import Topic
from orchestrator.data.rows.limits import MAX_ROW_BYTES, row_too_large

NAME = "a web archive"
_WITH_CONTENT = ("conversion", "resource", "response")


def read_warc(stream: BinaryIO, field: str, path: str, reading: Reading) -> Iterator[bytes]:
    """Yield each record of plain text, without its headers. Raises DataError, also for a file of raw web pages."""
    name = os.path.basename(path)
    texts = 0
    for number, record in enumerate(_records(stream, path), start=1):
        if record.rec_type not in _WITH_CONTENT:
            continue
        if not (record.content_type or "").lower().startswith("text/plain"):
            if record.rec_type == "response" and not texts:
                break
            reading.notes.add(Topic.SKIPPED, "without plain text", f"{name}, record {number}")
            continue
        if (record.length or 0) > MAX_ROW_BYTES:
            raise row_too_large(f"{path}, record {number}")
        text = record.content_stream().read(MAX_ROW_BYTES + 1)
        if len(text) != record.length:
            raise DataError(f"{path} is cut short or damaged in record {number}; download it again.")
        texts += 1
        if text.strip():
            yield text
        else:
            reading.notes.add(Topic.SKIPPED, "with an empty or null text", f"{name}, record {number}")
    if not texts:
        raise DataError(
            f"{path} is {NAME} without extracted text; name the crawl's WET files, or convert it with "
            "datatrove's WarcReader, Trafilatura and JsonlWriter, or leave it out."
        )


def _records(stream: BinaryIO, path: str) -> Iterator[Any]:
    try:
        warcio = importlib.import_module("warcio.archiveiterator")
    except ImportError as error:
        raise DataError(f"{path} is {NAME}, which needs the package `warcio`: pip install warcio.") from error
    if stream.seekable():
        stream.seek(0)
    records = warcio.WARCIterator(stream, no_record_parse=True)
    records.INC_RECORD = ""  # the library would print this warning; the error below takes its place
    try:
        yield from records
    except warcio.ArchiveLoadFailed as error:
        raise DataError(f"{path} is a damaged web archive; download it again, or leave it out.") from error
    if records.err_count:
        raise DataError(f"{path} has records of another length than they state; download it again.")
