"""Reads what is whole of an uncompressed ZIP archive, also if `zipfile` would refuse it or overlook files.

An archive lists its files twice: in a header before each, and in a directory at its end (PKWARE's APPNOTE, 4.3).
`zipfile` trusts the directory alone, and one wrong length in it hides all later files without an error.
"""

from __future__ import annotations

import contextlib
import os
import struct
import time
import zipfile
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import BinaryIO

_HEADER = struct.Struct("<4s6xHHIIIHH")
_BEGINS = b"PK\x03\x04"
_DIRECTORY = b"PK\x01\x02"
_IN_ZIP64 = 0xFFFFFFFF
CHUNK = 1 << 20


@dataclass(frozen=True)
class Entry:
    """A file of the archive. `start` is the place of its content."""

    name: str
    start: int
    size: int
    crc: int
    modified: float


@dataclass(frozen=True)
class Listing:
    """The files of an archive, whose contents may still be damaged."""

    entries: list[Entry]
    lost: list[str]
    """The names of those whose header is damaged, or whose name is in doubt."""
    is_complete: bool
    """Whether all files are listed; False if there may be further files, of which neither list tells any more."""


def listing(file: BinaryIO) -> Listing:
    """Return the files by their headers. The directory leads past a damaged header. Raises OSError."""
    listed = _directory(file)
    chain, is_chain_whole = _headers(file)
    entries = chain if is_chain_whole else chain | {place: one for place in listed if (one := _entry_at(file, place))}
    # No checksum covers a name, so nothing says which of two names is right.
    renamed = [place for place, one in entries.items() if listed.get(place, one.name) != one.name]
    lost = {name for place in renamed for name in (listed[place], entries[place].name)}
    if not is_chain_whole:
        lost |= {name for place, name in listed.items() if place not in entries}
    found = [one for place, one in entries.items() if place not in renamed]
    return Listing(found, sorted(lost), is_complete=is_chain_whole or bool(listed))


def content(file: BinaryIO, entry: Entry) -> Iterator[bytes]:
    """Yield a file in pieces. Raises OSError, and BadZipFile after the last piece if it is damaged."""
    file.seek(entry.start)
    crc = 0
    left = entry.size
    while left and (piece := file.read(min(left, CHUNK))):
        crc = zlib.crc32(piece, crc)
        left -= len(piece)
        yield piece
    if left or crc != entry.crc:
        raise zipfile.BadZipFile(f"{entry.name} is damaged")


def _directory(file: BinaryIO) -> dict[int, str]:
    """Return the name of each file by the place of its header; nothing if the directory cannot be read."""
    with (
        contextlib.suppress(zipfile.BadZipFile, NotImplementedError, ValueError, OSError),
        zipfile.ZipFile(file) as one,
    ):
        names = {info.header_offset: info.filename for info in one.infolist()}
        return names if 0 in names else {}  # in one that is cut off, it may be that of an archive inside it
    return {}


def _headers(file: BinaryIO) -> tuple[dict[int, Entry], bool]:
    """Go from header to header. Return the files by their places, and whether the directory follows the last one."""
    entries = {}
    place = 0
    while (entry := _entry_at(file, place)) is not None:
        entries[place] = entry
        place = entry.start + entry.size
    file.seek(place)
    return entries, file.read(4) == _DIRECTORY


def _entry_at(file: BinaryIO, place: int) -> Entry | None:
    end = file.seek(0, os.SEEK_END)
    if not 0 <= place <= end - _HEADER.size:
        return None
    file.seek(place)
    begins, clock, day, crc, _, size, name_bytes, extra_bytes = _HEADER.unpack(file.read(_HEADER.size))
    name = file.read(name_bytes).decode(errors="replace")
    extra = file.read(extra_bytes)
    if size == _IN_ZIP64:
        size = int.from_bytes(extra[4:12], "little")
    if begins != _BEGINS or file.tell() + size > end:
        return None
    date = 1980 + (day >> 9), day >> 5 & 15, day & 31
    modified = time.mktime((*date, clock >> 11, clock >> 5 & 63, 2 * (clock & 31), 0, 0, -1))
    return Entry(name, file.tell(), size, crc, modified)
