"""The table of file formats: how each is recognised, and how it is read or what to do instead."""

from __future__ import annotations

import bz2
import gzip
import importlib
import lzma
import re
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, BinaryIO

from orchestrator.data.corpus.conversations import Document
from orchestrator.data.corpus.rows import begins_with_row, read_csv, read_json, read_parquet
from orchestrator.data.corpus.streams import split_beginning
from orchestrator.data.corpus.text import read_text
from orchestrator.data.errors import DataError

_BEGINNING_BYTES = 2**16
"""Read to recognise a format. A JSON row longer than this is not recognised in a file without its ending."""


@dataclass(frozen=True)
class Format:
    """A file format. One of `unpack`, `read` and `advice` is set."""

    name: str
    endings: tuple[str, ...]
    beginning: re.Pattern[bytes] | None = None
    """With which every file of the format begins; None for formats without such a mark."""
    unpack: Callable[[BinaryIO], Any] | None = None
    """Returns the decompressed stream. Raises ImportError without the format's package."""
    read: Callable[[BinaryIO, str, str], Iterator[Document]] | None = None
    """Yields the documents of a stream, given `data.field` and the path."""
    advice: str = ""
    """What to do with a file that is not read."""


def _begins(pattern: bytes) -> re.Pattern[bytes]:
    return re.compile(pattern, re.DOTALL)


def _open_zstandard(stream: BinaryIO) -> Any:
    return importlib.import_module(_ZSTANDARD).ZstdFile(stream)


_ZSTANDARD = "compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd"
_ZSTANDARD_FRAME = _begins(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18")
_UNPACK = "unpack it and name its folder in data.source"
_DECOMPRESS = "decompress it, or compress it with gzip or zstd"
_EXPORT = "save its text as a text file"
_ZIP = _begins(rb"PK(\x03\x04|\x05\x06)")

TEXT = Format("text", (), read=lambda stream, field, path: read_text(stream, path))
"""Everything that is not in the table."""
JSON = Format("JSON", (".jsonl", ".ndjson", ".json"), read=read_json)
FORMATS = (
    Format("gzip", (".gz",), _begins(rb"\x1f\x8b"), unpack=gzip.open),
    Format("bzip2", (".bz2",), _begins(rb"BZh[1-9](1AY&SY|\x17rE8P\x90)"), unpack=bz2.open),
    Format("xz", (".xz",), _begins(rb"\xfd7zXZ\0"), unpack=lzma.open),
    Format("Zstandard", (".zst", ".zstd"), _ZSTANDARD_FRAME, unpack=_open_zstandard),
    JSON,
    Format("a table", (".csv", ".tsv"), read=read_csv),
    Format("Parquet", (".parquet",), _begins(rb"PAR1"), read=read_parquet),
    Format("a tar archive", (".tar", ".tgz", ".tbz2", ".txz"), _begins(rb".{257}ustar"), advice=_UNPACK),
    Format("a zip archive", (".zip",), _ZIP, advice=_UNPACK),
    Format("a 7z archive", (".7z",), _begins(rb"7z\xbc\xaf\x27\x1c"), advice=_UNPACK),
    Format("a rar archive", (".rar",), _begins(rb"Rar!\x1a\x07"), advice=_UNPACK),
    Format("an office document", (".docx", ".xlsx", ".pptx", ".odt", ".epub"), _ZIP, advice=_EXPORT),
    Format("a PDF document", (".pdf",), _begins(rb"%PDF-"), advice=_EXPORT),
    Format("compressed with lz4", (".lz4",), _begins(rb"\x04\x22\x4d\x18"), advice=_DECOMPRESS),
    Format("compressed with compress", (".z",), _begins(rb"\x1f\x9d"), advice=_DECOMPRESS),
    Format("compressed with brotli", (".br",), advice=_DECOMPRESS),
    Format("an Arrow file", (".arrow", ".feather"), _begins(rb"ARROW1"), advice="save its table as Parquet"),
)  # fmt: skip


def read_file(stream: BinaryIO, field: str, path: str) -> Iterator[Document]:
    """Yield the documents of an open file; some may be empty. Raises DataError when it has none that can be read."""
    yield from _read(stream, field, path, path.lower())


def _read(stream: BinaryIO, field: str, path: str, name: str) -> Iterator[Document]:
    """Read a file, or what was compressed in it, whose lower-case name is `name`."""
    beginning, stream = split_beginning(stream, _BEGINNING_BYTES)
    if not beginning:
        return
    found = _recognise(beginning, path, name)
    if found is TEXT and begins_with_row(beginning, field):
        found = JSON
    if found.unpack is not None:
        inner = next((name.removesuffix(ending) for ending in found.endings if name.endswith(ending)), name)
        try:
            unpacked = found.unpack(stream)
        except ImportError as error:
            raise DataError(
                f"{path} is compressed with {found.name}, which needs the package `{_ZSTANDARD}`: pip install "
                f"{_ZSTANDARD}."
            ) from error
        yield from _read(unpacked, field, path, inner)
    elif found.read is not None:
        yield from found.read(stream, field, path)
    else:
        raise _unreadable(found, path)


def check_name(path: str) -> None:
    """Raise DataError when a file's name says that it cannot be read."""
    found = _named(path.lower())
    if found is not None and found.advice:
        raise _unreadable(found, path)


def _recognise(beginning: bytes, path: str, name: str) -> Format:
    """Return the format by the content, or else by the name. Raises DataError when the name is wrong."""
    named = _named(name)
    fitting = [each for each in FORMATS if each.beginning is not None and each.beginning.match(beginning)]
    if fitting:
        return named if named in fitting else fitting[0]
    if named is not None and named.beginning is not None:
        raise DataError(
            f"{path} cannot be read as {named.name}, which its name says; check its name and the file itself."
        )
    return named or TEXT


def _named(name: str) -> Format | None:
    return next((each for each in FORMATS if name.endswith(each.endings)), None)


def _unreadable(found: Format, path: str) -> DataError:
    return DataError(f"{path} is {found.name}: {found.advice}, or leave it out.")
