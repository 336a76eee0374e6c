"""Writes and reads the files of a run's report: JSON that every reader accepts, and append-only journals.

A *journal* is a file with one JSON object per line, such as `metrics.jsonl`. Its writer tolerates a full disk and
another process that appends to the same file. Its readers skip damaged lines.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import zlib
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from checkpoint.storage.atomic_file import atomic_write, fsync_handle

MAX_PENDING_BYTES = 16 << 20
"""How much a journal buffers while its disk is full. Later lines are dropped; the run's totals still count them."""
_CHECKED_BYTES = 4096


def plain(value: Any) -> Any:
    """Return a value as JSON types: NaN and infinities become null, tuples and sets lists, unknown types text."""
    if value is None or isinstance(value, bool | int):
        return value
    if isinstance(value, str):  # a path may hold bytes that are not UTF-8, which Python reads as lone surrogates
        return value.encode("utf-8", "replace").decode()
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else None
    if isinstance(value, Mapping):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, Set):
        return sorted((plain(item) for item in value), key=str)
    if isinstance(value, Sequence):
        return [plain(item) for item in value]
    return str(value)


def dump(document: Mapping[str, Any]) -> str:
    """Return JSON with one line for each key and each item of its lists, which is short and easy to diff."""
    lines = []
    for key, value in document.items():
        if isinstance(value, list) and value:
            inner = ",\n  ".join(_compact(item) for item in value)
            lines.append(f"{_compact(key)}: [\n  {inner}\n ]")
        else:
            lines.append(f"{_compact(key)}: {_compact(value)}")
    return "{\n " + ",\n ".join(lines) + "\n}\n"


def _compact(value: Any) -> str:
    return json.dumps(value, allow_nan=False, ensure_ascii=False)


def write_atomic(path: Path, text: str) -> None:
    """Replace a file atomically."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with atomic_write(path, 0o644) as file:
        file.write(text.encode("utf-8"))


class Journal:
    """A file of JSON lines. Each is written at once, or later if the disk is full."""

    NAME = "metrics.jsonl"
    EVENTS = "events.jsonl"

    def __init__(self, folder: Path, *, resume: bool = False, name: str = NAME) -> None:
        """Open the journal. An existing one is continued if `resume`, else renamed to a numbered file."""
        folder.mkdir(parents=True, exist_ok=True)
        self.path = folder / name
        if self.path.exists() and not resume:
            self.path.rename(_free_name(self.path))
        self._file = self.path.open("ab+", buffering=0)
        self._descriptor = self._file.fileno()
        self._pending = bytearray()
        self.known = 0
        """The offset up to which this process knows every line, because it has written it or read it with `news`."""
        if end := self._file.seek(0, os.SEEK_END):
            self._file.seek(end - 1)
            if self._file.read(1) != b"\n":  # the last writer died while writing a line
                self._pending += b"\n"

    def append(self, record: Mapping[str, Any]) -> None:
        """Write one line. Raises OSError; a later call then writes this line, too."""
        if len(self._pending) < MAX_PENDING_BYTES:
            self._pending += _line(record)
        self.flush()

    def flush(self) -> None:
        """Write the lines that earlier calls could not write. Raises OSError."""
        while self._pending:
            written = self._file.write(self._pending)
            del self._pending[:written]
            if os.lseek(self._descriptor, 0, os.SEEK_CUR) == self.known + written:  # nobody else has written in between
                self.known += written

    def sync(self) -> None:
        """Flush and fsync the journal, so that all lines outlast a power cut. Raises OSError."""
        self.flush()
        fsync_handle(self._descriptor, self.path.parent)

    @property
    def has_news(self) -> bool:
        """Whether the file has lines that this process has neither written nor read. Raises OSError."""
        return os.fstat(self._descriptor).st_size != self.known

    def news(self) -> Iterator[dict[str, Any]]:
        """Yield the lines after `known`, and advance it.

        The first of them is another process's. Lines that this process has appended after that one are included.
        """
        if not self.has_news:
            return
        for _, end, line in placed_lines(self.path, self.known):
            yield line
            self.known = end

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def _line(record: Mapping[str, Any]) -> bytes:
    try:
        text = _compact(record).encode()
    except TypeError, ValueError:  # few lines need `plain`, which takes ten times as long
        text = _compact(plain(record)).encode()
    return text + b"\n"


def _free_name(path: Path) -> Path:
    number = 1
    while (other := path.with_name(f"{path.stem}.{number}{path.suffix}")).exists():
        number += 1
    return other


@dataclass(frozen=True)
class JournalPrefix:
    """A fingerprint of a journal's first `end` bytes.

    A cache that was built from those bytes stores it, to notice later that the journal was replaced or truncated.
    """

    end: int = 0
    checksum: int = 0
    """The CRC of the last `_CHECKED_BYTES` before `end`."""

    @staticmethod
    def of(path: Path, end: int) -> JournalPrefix:
        """Return the fingerprint of a file's first `end` bytes. Raises OSError."""
        with path.open("rb", buffering=0) as file:
            start = file.seek(max(0, end - _CHECKED_BYTES))
            return JournalPrefix(end, zlib.crc32(file.read(end - start)))

    def is_of(self, path: Path) -> bool:
        """Whether a file's beginning still matches this fingerprint. Raises OSError."""
        return 0 <= self.end <= path.stat().st_size and self == JournalPrefix.of(path, self.end)


def placed_lines(path: Path, start: int = 0, stop: float = math.inf) -> Iterator[tuple[int, int, dict[str, Any]]]:
    """Yield the lines of a journal between two offsets, each with the offsets of its beginning and its end.

    Lines that are incomplete or damaged are left out. A file that does not exist has none.
    """
    if not path.exists():
        return
    with path.open("rb", buffering=2**16) as file:
        end = file.seek(start)
        for text in file:
            start = end
            end = end + len(text)
            if start >= stop:
                return
            line = None
            with contextlib.suppress(ValueError, RecursionError):
                line = json.loads(text)
            if isinstance(line, dict):
                yield start, end, line


def read_journal(path: Path) -> list[dict[str, Any]]:
    """Return all lines of a short journal at once; see `placed_lines`."""
    return [line for _, _, line in placed_lines(path)]
