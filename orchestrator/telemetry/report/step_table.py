"""A line of text for every step of a run, in a temporary file. Memory holds only the pages that were used last."""

from __future__ import annotations

import json
import os
import tempfile
import weakref
import zlib
from collections.abc import Iterator
from typing import IO

PAGE_STEPS = 256
CACHED_PAGES = 5
"""So a run of up to 1,024 steps needs no file."""


class StepTable:
    """Maps (step, commit) to a line. While the file cannot be written, its pages stay in memory."""

    def __init__(self) -> None:
        self._cache: dict[int, dict[str, str]] = {}
        """Number -> page; the one that was used last is last."""
        self._changed: set[int] = set()
        self._places: dict[int, tuple[int, int]] = {}
        """Number of a page -> offset and length in the file."""
        self._file: IO[bytes] | None = None
        self._end = 0

    def get(self, step: int, commit: int) -> str | None:
        """Return a line; None if there is none."""
        return self._page(step // PAGE_STEPS).get(f"{step} {commit}")

    def put(self, step: int, commit: int, line: str) -> None:
        """Add or replace a line."""
        self._page(step // PAGE_STEPS)[f"{step} {commit}"] = line
        self._changed.add(step // PAGE_STEPS)

    def delete(self, step: int, commit: int) -> None:
        """Delete a line that is there."""
        del self._page(step // PAGE_STEPS)[f"{step} {commit}"]
        self._changed.add(step // PAGE_STEPS)

    def lines_from(self, first: int) -> Iterator[tuple[int, int, str]]:
        """Yield step, commit and line from this step on. The caller may delete them meanwhile."""
        for number in sorted(one for one in {*self._places, *self._cache} if one >= first // PAGE_STEPS):
            for key, line in list(self._page(number).items()):
                step, commit = map(int, key.split())
                if step >= first:
                    yield step, commit, line

    def _page(self, number: int) -> dict[str, str]:
        page = self._cache.pop(number, None)
        if page is None:
            self._make_room()
            page = self._read(number)
        self._cache[number] = page
        return page

    def _read(self, number: int) -> dict[str, str]:
        if self._file is None or number not in self._places:
            return {}
        offset, length = self._places[number]
        page: dict[str, str] = json.loads(zlib.decompress(os.pread(self._file.fileno(), length, offset)))
        return page

    def _make_room(self) -> None:
        while len(self._cache) >= CACHED_PAGES:
            oldest = next(iter(self._cache))
            if oldest in self._changed and not self._write(oldest):
                return
            self._changed.discard(oldest)
            del self._cache[oldest]

    def _write(self, number: int) -> bool:
        """Append a page, so that a write that fails damages nothing; return whether it has succeeded."""
        data = zlib.compress(json.dumps(self._cache[number]).encode())
        try:
            if self._file is None:
                self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115  it lives as long as the table
                weakref.finalize(self, self._file.close)
            if os.pwrite(self._file.fileno(), data, self._end) < len(data):
                return False
        except OSError:
            return False
        self._places[number] = (self._end, len(data))
        self._end += len(data)
        return True
