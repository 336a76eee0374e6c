"""Divides a corpus into parts that can be read independently, and whose documents are those of the whole, in order.

`tessera tokenize` gives each part to a task of its own.

The division takes only the names and sizes of the files. Small files share a part. A large one has several if it is
Parquet or uncompressed JSON Lines; each of them finds its own rows.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import count
from typing import BinaryIO

from orchestrator.data.chats.messenger_signs import names_person
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import Corpus, open_corpus
from orchestrator.data.corpus.file_search import Listing
from orchestrator.data.corpus.files import TextFiles, readable
from orchestrator.data.corpus.saved_dataset import SavedDataset
from orchestrator.data.digest import digest
from orchestrator.data.formats.formats import JSON, PARQUET, divisible_format
from orchestrator.data.formats.json_rows import has_rows_in_sequence, later_documents
from orchestrator.data.formats.parquet import read_parquet
from orchestrator.data.formats.ranged_file import PROBE_BYTES, expect
from orchestrator.data.formats.reading import Reading
from orchestrator.data.formats.streams import BLOCK_BYTES, stream_of
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.rows.documents import Document

_FILE_COST = 2**12
"""The cost of opening a file, as the number of bytes that could be read in that time."""
_DIVISIBLE = (".jsonl", ".ndjson", ".jsonlines", ".parquet")
_REMOTE_BLOCK = 2**23
"""The block size for remote files. A range is read in three places, and s3fs would fetch 50 MB at each."""
_BETWEEN_ROWS = re.compile(rb"\}(?:\r?\n){1,2}\{")
"""Valid JSON has this only between two values at its top level: a text has no line break, and a list has commas."""
_LONGEST_GAP = 6
"""The length of the longest match of `_BETWEEN_ROWS`, by which the searched blocks overlap."""


@dataclass(frozen=True)
class Part:
    """Some files of a corpus, or range `index` of `count` of one file."""

    listing: Listing | None
    """None for all of a source that has no files."""
    size: int
    """The stored bytes; 0 if they are not known."""
    index: int = 0
    count: int = 1
    is_saved_dataset: bool = False

    def open(self, config: DataConfig, notes: Notes) -> Corpus:
        """Return its documents. `config` is that of the whole corpus. Raises DataError."""
        if self.listing is None:
            return open_corpus(config, notes)
        reading = Reading(config.encoding, config.format, config.split_at_marks, notes)
        if self.count > 1:
            return _FileRange(config, reading, self)
        kind = SavedDataset if self.is_saved_dataset else TextFiles
        files = kind(config.source, config.field, reading, self.listing)
        files.is_part = True
        return files


def divide(corpus: Corpus, config: DataConfig, part_bytes: int) -> list[Part]:
    """Return the parts of a corpus, of about `part_bytes` each where the format allows it. Raises DataError."""
    # With `data.field=from:NAME`, a single part may have no answers of that person, which only the whole must have.
    if not isinstance(corpus, TextFiles) or names_person(config.field):
        return [Part(None, 0)]
    listing = corpus.listing()
    parts: list[Part] = []
    with readable(f"data.source '{config.source}'"):
        for names, size in _groups(listing, part_bytes):
            paths = (listing.folder + name for name in names)
            remote = listing.remote and {path: listing.remote[path] for path in paths}
            group = replace(listing, names=names, remote=remote)
            may_divide = len(names) == 1 and names[0].lower().endswith(_DIVISIBLE)
            ranges = max(1, size // part_bytes) if may_divide else 1
            is_saved = isinstance(corpus, SavedDataset)
            parts += (Part(group, size // ranges, index, ranges, is_saved) for index in range(ranges))
    return parts


def _groups(listing: Listing, part_bytes: int) -> Iterator[tuple[list[str], int]]:
    """Yield names of consecutive files, with their bytes. A file of more than `part_bytes` is alone."""
    names: list[str] = []
    total = 0
    for name in listing.names:
        size = listing.describe(name).size
        if names and total + size + _FILE_COST * len(names) > part_bytes:
            yield names, total
            names = []
            total = 0
        names.append(name)
        total += size
    yield names, total


class _FileRange(TextFiles):
    """One range of a file. If the content shows that the file cannot be divided, range 0 yields all of it."""

    def __init__(self, config: DataConfig, reading: Reading, part: Part) -> None:
        super().__init__(config.source, config.field, reading, part.listing)
        self._part = part

    def __iter__(self) -> Iterator[Document]:
        """Yield the documents of the rows that begin in the range. Raises DataError."""
        part = self._part
        path = self._listing.folder + next(self._each_name())
        with readable(path), self._open(path) as file:
            expect(file, [] if path.lower().endswith(".parquet") else [(0, BLOCK_BYTES)])  # to recognise the format
            file_format = divisible_format(file, self._field, path, self._reading)
            file.seek(0)
            if file_format is JSON and not has_rows_in_sequence(file, self._field, path):
                file_format = None
            if file_format is not None:
                self._position = 0, file
                self._reading.notes.add(Topic.TAKEN, file_format.name, path.rpartition("/")[2], int(part.index == 0))
            if file_format is PARQUET:
                yield from read_parquet(file, self._field, path, self._reading, (part.index, part.count))
            elif file_format is JSON:
                yield from self._lines(file, path)
        if file_format is None and part.index == 0:
            yield from super().__iter__()

    def stamp(self) -> str | None:
        """Hash the stamp of the file and the range."""
        whole = super().stamp()
        return whole and digest(whole, f"{self._part.index}/{self._part.count}")

    def share_read(self) -> float:
        """Return how far the iteration under way is in the range, from 0 to 1."""
        return min(1.0, max(0.0, super().share_read() * self._part.count - self._part.index))

    def _open(self, path: str) -> BinaryIO:
        if self._listing.remote is None:
            return super()._open(path)
        return self._listing.open(path, _REMOTE_BLOCK)

    def _lines(self, file: BinaryIO, path: str) -> Iterator[Document]:
        """Yield the documents of a range of JSON Lines. Both ends move on to the next row, so neighbours agree.

        bytes   | range 0        | range 1        | range 2    |
        rows    | a      | b        | c     | d       | e      |     part 0 reads a and b, part 1 c and d, part 2 e
        """
        part = self._part
        low = part.index * part.size
        high = low + part.size if part.index + 1 < part.count else None
        expect(file, [(low, high)])
        start = _next_row(file, low, high) if part.index else 0
        if start is None:  # the row of an earlier range goes on through this one
            return
        stop = None if high is None else _next_row(file, high, None)
        expect(file, [(start, stop)])
        place = f"{path} from byte {start:,}" if start else path
        yield from later_documents(stream_of(_blocks(file, start, stop)), self._field, place, self._with_ratings(path))


def _next_row(file: BinaryIO, low: int, high: int | None) -> int | None:
    """Return the beginning of the row after the first one that ends in this range; None if there is none."""
    step = min(BLOCK_BYTES, PROBE_BYTES)
    offsets = count(low, step) if high is None else range(low, high, step)
    for offset in offsets:
        file.seek(offset)
        if not (block := file.read(step + _LONGEST_GAP)):
            break
        if gap := _BETWEEN_ROWS.search(block):
            return offset + gap.end() - 1 if high is None or offset + gap.start() < high else None
    return None


def _blocks(file: BinaryIO, start: int, stop: int | None) -> Iterator[bytes]:
    file.seek(start)
    while block := file.read(BLOCK_BYTES if stop is None else min(BLOCK_BYTES, stop - file.tell())):
        yield block
