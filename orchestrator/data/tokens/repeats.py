"""Finds equal documents. Their hashes are sorted on disk, so memory does not grow with the corpus."""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO

import numpy as np

REPEAT = np.dtype([("number", "<i8"), ("start", "<i8"), ("end", "<i8"), ("is_copy", "?"), ("is_long", "?")])
"""A document that has an equal one: its number, the range of its tokens, whether an equal one comes before it, and
whether it is more than a heading or a phrase, which any text repeats."""
LONG_BYTES = 32
_ROWS_AT_ONCE = 4096
_REPEATS = """
    SELECT number, start, end, number > first, is_long FROM documents
    JOIN (SELECT hash, min(number) AS first FROM documents GROUP BY hash HAVING count(*) > 1) USING (hash)
    ORDER BY number
"""


def repeat_key(content: bytes) -> tuple[bool, bytes]:
    """Return whether a document is long, and its hash. Those that differ only in space at their ends are equal."""
    content = content.strip()
    return len(content) >= LONG_BYTES, hashlib.sha256(content).digest()[:16]


class Repeats:
    """Collects the hashes of all documents in order, and then writes the table of those that are repeated."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self._database.execute("CREATE TABLE documents (number INTEGER PRIMARY KEY, start, end, is_long, hash)")
        self._rows: list[tuple[int, int, int, bool, bytes]] = []

    def add(self, number: int, content: bytes, start: int, end: int) -> None:
        """Add a document with the range of its tokens."""
        self._rows.append((number, start, end, *repeat_key(content)))
        if len(self._rows) == _ROWS_AT_ONCE:
            self._insert()

    def write(self, file: IO[bytes]) -> tuple[int, int]:
        """Write a `REPEAT` for each document that has an equal one. Return their number, and that of the copies."""
        self._insert()
        cursor = self._database.execute(_REPEATS)
        written = 0
        copies = 0
        while rows := cursor.fetchmany(_ROWS_AT_ONCE):
            repeats = np.array(rows, REPEAT)
            file.write(repeats.tobytes())
            written = written + len(rows)
            copies = copies + int(repeats["is_copy"].sum())
        return written, copies

    def _insert(self) -> None:
        self._database.executemany("INSERT INTO documents VALUES (?, ?, ?, ?, ?)", self._rows)
        self._rows.clear()


@contextmanager
def finding_repeats() -> Iterator[Repeats]:
    """Yield a `Repeats` with a temporary database, which takes 40 bytes a document. Raises OSError."""
    database = sqlite3.connect("")
    try:
        yield Repeats(database)
    except sqlite3.OperationalError as error:
        raise OSError(f"{error}, in the folder for temporary files, which TMPDIR names") from error
    finally:
        database.close()
