"""The files through which the tasks of `tessera tokenize` pass on their results, beside the shards.

A task writes its file, and then a receipt with its result. A result counts only with an undamaged receipt and files of
the right size, so this needs no atomic writes. Whoever reads a range of such a file checks its hash.

    work-NAME.part       | content 0 | content 1 | ...       one `Extent` for each content
    work-NAME.receipt    | hash of the rest: 32 characters | JSON: [size of each file, result] |

A task calls `recall`, and if that returns nothing: `read` → `write` → `remember`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import cache
from typing import Any, TypeVar, cast

from pydantic import TypeAdapter

from checkpoint.storage.store import Store
from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError
from orchestrator.data.stored.place import side_by_side

R = TypeVar("R")


@dataclass(frozen=True, slots=True)
class Extent:
    """A range of bytes in a file."""

    file: str
    start: int
    stop: int
    hash: str


@dataclass(frozen=True)
class Span:
    """A range of the bytes of several extents, one after the other."""

    extents: list[Extent]
    start: int
    stop: int


@dataclass(frozen=True)
class WorkFiles:
    """The working files in a folder of shards. Its methods raise StoreError."""

    store: Store
    url: str

    def write(self, name: str, contents: Sequence[bytes]) -> list[Extent]:
        """Write one file, and return where it has each of the contents."""
        file = f"work-{name}.part"
        extents = []
        start = 0
        for content in contents:
            extents.append(Extent(file, start, start + len(content), digest(content) if content else ""))
            start += len(content)
        if start:
            self.store.put(file, b"".join(contents))
        return extents

    def read(self, extents: Sequence[Extent]) -> bytes:
        """Return the contents, one after the other. Raises DataError for a damaged file, and deletes it."""
        return b"".join(side_by_side(self._read, [extent for extent in extents if extent.stop > extent.start]))

    def read_span(self, span: Span) -> bytes:
        """Return the bytes of a span. Raises DataError for a damaged file, and deletes it."""
        return self.read(span.extents)[span.start : span.stop]

    def remember(self, name: str, result: object, extents: Iterable[Extent] = ()) -> None:
        """Write the receipt of a task. `extents` include the last one of each file that it has written."""
        sizes: dict[str, int] = {}
        for extent in extents:
            sizes[extent.file] = max(sizes.get(extent.file, 0), extent.stop)
        content = json.dumps([sizes, result], default=asdict).encode()
        self.store.put(receipt_name(name), digest(content).encode() + content)

    def recall(self, name: str, kind: type[R]) -> R | None:
        """Return the result of a finished task; None if it has to be run."""
        try:
            stored = self.store.fetch(receipt_name(name))
        except FileNotFoundError:
            return None
        if stored[:32] != digest(stored[32:]).encode():
            return None
        result: R
        sizes, result = _receipt(cast(Any, kind)).validate_python(json.loads(stored[32:]))
        return result if all(size in (0, self._size(file)) for file, size in sizes.items()) else None

    def _size(self, file: str) -> int | None:
        info = self.store.info(file)
        return None if info is None else info.size

    def _read(self, extent: Extent) -> bytes:
        try:
            content = self.store.fetch(extent.file, extent.start, extent.stop)
        except FileNotFoundError:
            content = b""
        if digest(content) != extent.hash:
            self.store.delete([extent.file])
            raise DataError(f"{extent.file} in '{self.url}' was damaged or deleted; the same command writes it again.")
        return content


def receipt_name(name: str) -> str:
    """Return the name of the file of a task's receipt."""
    return f"work-{name}.receipt"


def spans(extents: Iterable[Extent], size: int, overlap: int = 0) -> Iterator[Span]:
    """Cut the bytes of the extents into spans of `size`, of which each also has the first `overlap` of the next.

    Extents of 5 and 4 bytes, with `size` 4 and `overlap` 1, give the bytes 0 to 4, 4 to 8, and last byte 8 alone.
    """
    waiting: list[Extent] = []
    start = end = 0  # counted from the first extent that is waiting
    for extent in extents:
        waiting.append(extent)
        end += extent.stop - extent.start
        while end - start >= size + overlap:
            yield Span(list(waiting), start, start + size + overlap)
            start += size
            while waiting and (length := waiting[0].stop - waiting[0].start) <= start:
                del waiting[0]
                start -= length
                end -= length
    if end > start:
        yield Span(waiting, start, end)


@cache
def _receipt(kind: Any) -> TypeAdapter[Any]:
    return TypeAdapter(tuple[dict[str, int], kind])
