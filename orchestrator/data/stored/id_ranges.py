"""The first phase of `tessera tokenize` for a source that has token ids: copies them into working files.

A file is cut at multiples of a size. Each cut moves on to the next end of a document, if that is near, so that the
later phases find equal documents. Neighbouring tasks find the same cut on their own.

    multiples of the size    |            |            |
    documents                | a    | b      | c    | d   | e
    ranges                   | 0             | 1          | 2

`shard_writer.py` runs one task for each range. A task's result is a `Segment`, as for text (`segments.py`).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise

import numpy as np

from orchestrator.data.digest import digest
from orchestrator.data.notes import Notes
from orchestrator.data.stored.bin_ids import FileIds
from orchestrator.data.stored.segments import DOCUMENT, JOB, JobRecord, Segment, not_shared
from orchestrator.data.stored.work_files import WorkFiles
from orchestrator.data.tokens.id_store import Tokens, dtype_for

_LONG_TOKENS = 8
"""The length from which a document is more than a heading or a phrase; see `REPEAT`."""


@dataclass(frozen=True)
class IdRange:
    """Range `number` of file `part`, of about `size` tokens."""

    part: int
    number: int
    size: int
    ids: FileIds
    separator: int | None
    """The id that ends a document, for a file without an index."""


def id_ranges(files: Iterable[FileIds], size: int, separator: int | None) -> Iterator[IdRange]:
    """Yield the ranges of all files in order."""
    for part, ids in enumerate(files):
        for number in range(-(-ids.file.tokens // size)):
            yield IdRange(part, number, size, ids, separator)


def range_hash(span: IdRange) -> str:
    """Return the `Segment.content` of a range. Raises DataError."""
    return _hash(*_documents(span))


def copy_range(work: WorkFiles, span: IdRange) -> Segment:
    """Write the working file of a range, unless it is there. Raises DataError and StoreError."""
    ids, ends = _documents(span)
    content = _hash(ids, ends)
    name = f"ids-{span.part:05d}-{span.number:05d}-{content}"
    if finished := work.recall(name, Segment):
        return finished
    if work.recall(JOB, JobRecord) is None:
        raise not_shared(work.url)
    table = np.zeros(len(ends), DOCUMENT)
    table["tokens"] = np.diff(ends, prepend=0)
    table["is_long"] = table["tokens"] >= _LONG_TOKENS
    hashes = (bytes.fromhex(digest(ids[start:end].tobytes())) for start, end in pairwise([0, *ends.tolist()]))
    table["hash"] = np.frombuffer(b"".join(hashes), "V16")
    of_ids, of_table = work.write(name, [ids.tobytes(), table.tobytes()])
    segment = Segment(span.number, content, len(table), 0, of_ids, of_table, Notes())
    work.remember(name, segment, [of_table])
    return segment


def _hash(ids: Tokens, ends: Tokens) -> str:
    return digest(ids.tobytes(), ends.astype("<i8").tobytes())


def _documents(span: IdRange) -> tuple[Tokens, Tokens]:
    """Return the ids of a range, and the end of each document in them. The last one may be only part of a document."""
    source = span.ids
    low = span.number * span.size
    # Read half a range more, because the cut at the end may move on by that much.
    horizon = min(source.file.tokens, low + span.size + span.size // 2)
    ids = source.stored(low, horizon)
    if source.file.documents:
        after = low if low else -1  # empty documents at the file's start end at 0, and belong to the first range
        ends = _indexed_ends(source, after, horizon)
    elif span.separator is None:
        ends = np.empty(0, np.int64)
    else:
        ends = low + 1 + np.flatnonzero(ids == span.separator)

    def cut(at: int) -> int:
        """Move a cut to the next end of a document, if there is one within half a range."""
        near = ends[(ends > at) & (ends <= at + span.size // 2)]
        return int(near[0]) if len(near) else min(at, source.file.tokens)

    start = cut(low) if low else 0
    stop = cut(low + span.size)
    ids = ids[start - low : stop - low]
    inside = ends[(ends > (start or -1)) & (ends <= stop)] - start
    if source.added_end is not None:
        ids = np.insert(ids, inside, source.added_end)
        inside = inside + 1 + np.arange(len(inside))
    inside = np.unique(np.append(inside, len(ids)))
    return ids.astype(dtype_for(source.vocab_size)), inside[inside > 0]


def _indexed_ends(source: FileIds, after: int, until: int) -> Tokens:
    """Return the ends of documents between two places. The index may be larger than the memory, so it is bisected."""

    def end_of(document: int) -> int:
        return int(source.ends(document, document + 1)[0])

    documents = range(source.file.documents)
    return source.ends(bisect_right(documents, after, key=end_of), bisect_right(documents, until, key=end_of))
