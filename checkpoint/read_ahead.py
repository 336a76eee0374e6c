"""Reads neighbouring blocks of data files in one request, and reads ahead of the consumer."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass

from checkpoint.format.part_index import Entry, PartIndex
from checkpoint.format.slices import TensorSlice

MAX_READ_BYTES = 8 << 20
"""Maximum size of one read request."""
READ_AHEAD = 2
"""Number of block ranges that threads read and verify ahead. The previous range is kept as well."""


@dataclass(frozen=True)
class ReadSource:
    """Rows of an entry that contain a wanted slice, or a part of it."""

    index: PartIndex
    entry: Entry
    rows: TensorSlice
    """These rows, complete in every other dimension of the entry."""
    start: int
    """The rows are bytes start .. stop - 1 of the entry's file."""
    stop: int


@dataclass(frozen=True)
class BlockRange:
    """Neighbouring blocks first .. stop - 1 of a data file, read in one request."""

    index: PartIndex
    file: int
    first: int
    stop: int


class ReadAhead:
    """Plans the read requests for a sequence of sources, and reads ahead.

    Keeps the previous block range in memory, because the next slice may begin in it.

    Args:
        fetch: reads and verifies a block range.
        sources: all sources in the order in which `pieces` will be called.
        request_bytes: size of a read request at most; 0 for MAX_READ_BYTES.
    """

    def __init__(
        self, fetch: Callable[[BlockRange], bytes], sources: Sequence[ReadSource], request_bytes: int = 0
    ) -> None:
        self._fetch = fetch
        self._order = _plan(sources, request_bytes or MAX_READ_BYTES)
        self._at = {
            (id(one.index), one.file, block): i
            for i, one in enumerate(self._order)
            for block in range(one.first, one.stop)
        }
        self._threads = ThreadPoolExecutor(READ_AHEAD, thread_name_prefix="restore")
        self._futures: dict[int, Future[bytes]] = {}

    def pieces(self, source: ReadSource) -> Iterator[memoryview]:
        """Yield the bytes of a source's rows."""
        size, file, at = source.index.block_bytes, source.entry.file, source.start
        while at < source.stop:
            number = self._at[id(source.index), file, at // size]
            start = at - self._order[number].first * size
            piece = memoryview(self._get(number))[start : start + source.stop - at]
            yield piece
            at += len(piece)

    def close(self) -> None:
        """Stop reading ahead."""
        self._threads.shutdown(wait=True, cancel_futures=True)

    def _get(self, number: int) -> bytes:
        for one in range(number, min(len(self._order), number + 1 + READ_AHEAD)):
            if one not in self._futures:
                self._futures[one] = self._threads.submit(self._fetch, self._order[one])
        for old in [one for one in self._futures if not number - 1 <= one <= number + READ_AHEAD]:
            del self._futures[old]
        return self._futures[number].result()


def _plan(sources: Sequence[ReadSource], request_bytes: int) -> list[BlockRange]:
    """Return the needed blocks, joined into ranges, with the files in the order in which they are first needed."""
    needed: dict[tuple[int, int], tuple[PartIndex, set[int]]] = {}
    for source in sources:
        size, key = source.index.block_bytes, (id(source.index), source.entry.file)
        blocks = needed.setdefault(key, (source.index, set()))[1]
        blocks.update(range(source.start // size, -(-source.stop // size)))
    ranges: list[BlockRange] = []
    for (_, file), (index, wanted) in needed.items():
        most = max(1, request_bytes // index.block_bytes)
        for block in sorted(wanted):
            last = ranges[-1] if ranges else None
            joins = last is not None and last.index is index and last.file == file and last.stop == block
            if joins and last is not None and block - last.first < most:
                ranges[-1] = BlockRange(index, file, last.first, block + 1)
            else:
                ranges.append(BlockRange(index, file, block, block + 1))
    return ranges
