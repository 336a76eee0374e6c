"""Reads tensor slices from a saved state. Only the blocks that contain them are read, and each is verified before use.

`Reader` maps each wanted slice to *sources*: the rows of stored entries that overlap it. `ReadAhead` joins the hashed
blocks under these rows into *ranges*, one request each, and fetches them in threads. In a *sealed* checkpoint the
blocks are encrypted, with one key for each layer.

Nothing is unpickled. A slice may be spread over any number of entries, files, parts and stages, so each layout can read
the checkpoints of every other layout.

For example, a slice that spans two stored entries has two sources, and one range covers both:

    entries:  | rows 0-99 of a tensor      | rows 100-199               |
    sources:                  | rows 60-99 | rows 100-139 |
    blocks:   | 0       | 1       | 2       | 3       | 4       | 5     |
    range:              | blocks 1 to 4                         |
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from checkpoint.encryption import DECRYPTOR, SEALED, SealedBlocks
from checkpoint.format.errors import IncompatibleError, SealedError
from checkpoint.format.manifest import Manifest
from checkpoint.format.part_index import Entry, PartIndex
from checkpoint.format.seal import commitment
from checkpoint.format.slices import DTYPE_BYTES, SliceLike, TensorSlice, coverage_error, narrow
from checkpoint.format.tensor_entry import empty, fill, value_bytes
from checkpoint.load import load_part
from checkpoint.storage.store import Store
from checkpoint.verify import read_blocks

if TYPE_CHECKING:
    import numpy.typing as npt
    from torch import Tensor
MAX_READ_BYTES = 8 << 20
"""Maximum size of one read request."""
READ_AHEAD = 2
"""Number of block ranges that threads read and verify ahead. The previous range is kept as well."""
_MAX_KEPT = 16
"""The most ranges that stay cached because a later slice needs them. If several ranks have written a piece of each
tensor, their files are read side by side."""
Fetched = bytes | SealedBlocks
"""The content of a block range, plain or sealed."""


@dataclass(frozen=True)
class StoredPart:
    """The index of a part, and where its data files are."""

    index: PartIndex
    paths: tuple[str, ...]
    """The paths of the data files in the store, in the order of the index."""


def open_checkpoint(
    store: Store, manifest: Manifest, stages: Iterable[int] | None = None, keys: Iterable[bytes] = ()
) -> Reader:
    """Return a reader of a checkpoint.

    Args:
        store: the store that has the checkpoint.
        manifest: the checkpoint's manifest.
        stages: the stages whose indexes are loaded; None for all. On the layout that wrote the checkpoint, a
            participant needs only its own stage.
        keys: the keys of the layers that will be read, if the checkpoint is sealed.

    Raises DamagedError when an index was changed, and StoreError.
    """
    return Reader(store, f"checkpoint {manifest.id.folder}", _parts(store, manifest, stages), keys=keys)


def _parts(store: Store, manifest: Manifest, stages: Iterable[int] | None) -> list[StoredPart]:
    parts = []
    wanted = None if stages is None else set(stages)
    for stage in manifest.stages:
        folder = manifest.id.stage(stage.stage)
        if wanted is not None and stage.stage not in wanted:
            continue
        for receipt in stage.parts:
            index = load_part(store, manifest, stage.stage, receipt)
            paths = tuple(f"{folder}/{index.file_name(number)}" for number in range(len(index.files)))
            parts.append(StoredPart(index, paths))
    return parts


class Reader:
    """Reads from the parts of one state: a checkpoint, or a file that has a whole stage.

    Args:
        store: the store that has the data files.
        name: what the state is called in messages.
        parts: where its tensors are.
        keys: the keys of sealed layers.
    """

    def __init__(self, store: Store, name: str, parts: Iterable[StoredPart], keys: Iterable[bytes] = ()) -> None:
        self._store = store
        self._name = name
        self._keys = {commitment(key): key for key in keys}
        self._read: list[int] = []
        self._paths: dict[int, tuple[str, ...]] = {}
        """Id of an index -> the paths of its data files."""
        self._entries: dict[str, list[tuple[PartIndex, Entry]]] = {}
        for part in parts:
            self._paths[id(part.index)] = part.paths
            for entry in part.index.entries:
                self._entries.setdefault(entry.slice.name, []).append((part.index, entry))

    def names(self) -> frozenset[str]:
        """Return the names of all tensors."""
        return frozenset(self._entries)

    def shape(self, name: str) -> tuple[int, ...]:
        """Return the whole shape of one of the `names`."""
        return self._entries[name][0][1].slice.shape

    def read(self, wanted: Sequence[SliceLike]) -> Generator[tuple[TensorSlice, Tensor]]:
        """Yield the wanted slices with their values on the CPU, one at a time.

        Slices in the order of the inventory are read only once, with READ_AHEAD + 2 block ranges in memory, and one
        more for each further rank that has written a piece of them.

        Raises:
            IncompatibleError: before reading, when a tensor is missing or has another type or shape.
            SealedError: before reading, when the key of a tensor's layer is missing.
            DamagedError: a block was changed; the message names the file, the bytes and a tensor.
            StoreError: the store fails.
        """
        slices = [TensorSlice.of(piece) for piece in wanted]
        sources = [self._sources(piece) for piece in slices]
        blocks = ReadAhead(self._fetch, [source for of_piece in sources for source in of_piece])
        try:
            for piece, of_piece in zip(slices, sources, strict=True):
                values = empty(piece)
                for source in of_piece:
                    common = source.rows.overlap(piece)
                    assert common is not None
                    target = narrow(values, piece, common)
                    # Read straight into the result if all of the stored rows are wanted. Otherwise cut a copy.
                    if source.rows == common and target.is_contiguous():
                        _fill(target, blocks, source)
                    else:
                        rows = empty(source.rows)
                        _fill(rows, blocks, source)
                        target.copy_(narrow(rows, source.rows, common))
                yield piece, values
        finally:
            blocks.close()

    def read_arrays(self, wanted: Sequence[TensorSlice]) -> Generator[npt.NDArray[Any]]:
        """Yield the values of slices as `read` does, but without torch. NumPy must have their dtype.

        No request is much larger than the largest slice, so small slices need little memory.
        """
        import numpy as np

        sources = [self._sources(piece) for piece in wanted]
        request_bytes = min(MAX_READ_BYTES, max((piece.nbytes for piece in wanted), default=0))
        all_sources = [source for of_piece in sources for source in of_piece]
        with closing(ReadAhead(self._fetch, all_sources, request_bytes)) as blocks:
            for piece, of_piece in zip(wanted, sources, strict=True):
                values = np.empty(piece.sizes, piece.dtype)
                for source in of_piece:
                    common = source.rows.overlap(piece)
                    assert common is not None
                    rows = np.frombuffer(blocks.whole(source), piece.dtype).reshape(source.rows.sizes)
                    narrow(values, piece, common)[...] = narrow(rows, source.rows, common)
                yield values

    @property
    def bytes_read(self) -> int:
        """Number of bytes of data files that were read so far."""
        return sum(self._read)

    def _fetch(self, blocks: BlockRange) -> Fetched:
        path = self._paths[id(blocks.index)][blocks.file]
        data = read_blocks(self._store, path, blocks.index, blocks.file, blocks.first, blocks.stop)
        self._read.append(len(data))
        if (key := self._key(blocks.index, blocks.file)) is None:
            return data
        return DECRYPTOR.require(SEALED)(data, key, blocks.file, blocks.first, blocks.index.content_block_bytes, path)

    def _key(self, index: PartIndex, file: int) -> bytes | None:
        layer = index.files[file].layer
        return next((self._keys.get(key.commitment) for key in index.keys if key.layer == layer), None)

    def _sources(self, wanted: TensorSlice) -> list[ReadSource]:
        """Return the stored rows that cover a slice, after checking its dtype, shape, coverage and keys."""
        entries = self._entries.get(wanted.name, [])
        if not entries:
            raise IncompatibleError(f"{self._name} has no tensor {wanted.name!r}.")
        held = entries[0][1].slice
        if (held.dtype, held.shape) != (wanted.dtype, wanted.shape):
            raise IncompatibleError(
                f"tensor {wanted.name!r} is {held.dtype} of {held.shape} in {self._name}, "
                f"but the model needs {wanted.dtype} of {wanted.shape}."
            )
        overlapping = [(index, entry) for index, entry in entries if entry.slice.overlap(wanted)]
        if problem := coverage_error([entry.slice for _, entry in overlapping], wanted):
            raise IncompatibleError(f"{self._name} {problem}.")
        if any(index.terms and self._key(index, entry.file) is None for index, entry in overlapping):
            raise SealedError(f"{self._name} is sealed, and its trustees have given no key for {wanted.name!r}.")
        return [_source(index, entry, wanted) for index, entry in overlapping]


def _fill(target: Tensor, blocks: ReadAhead, source: ReadSource) -> None:
    if source.index.terms:
        blocks.decrypt_into(source, value_bytes(target))
    else:
        fill(target, blocks.pieces(source))


def _source(index: PartIndex, entry: Entry, wanted: TensorSlice) -> ReadSource:
    """Return the rows of an entry that overlap `wanted`, with their range of bytes in the file."""
    common = entry.slice.overlap(wanted)
    assert common is not None
    first = common.offsets[0] - entry.slice.offsets[0] if common.sizes else 0
    rows = entry.slice.take_rows(first, first + common.rows)
    row_bytes = entry.slice.nbytes // entry.slice.rows
    start = entry.payload + first * row_bytes
    return ReadSource(index, entry, rows, start, start + common.rows * row_bytes)


def bytes_needed(wanted: Iterable[SliceLike]) -> int:
    """Return the size of the slices in bytes, to compare with `Reader.bytes_read`."""
    return sum(TensorSlice.of(one).elements * DTYPE_BYTES[one.dtype] for one in wanted)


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
    """Reads neighbouring blocks of a sequence of sources in one request, and reads ahead of the consumer.

    Keeps the previous block range in memory, because the next slice may begin in it.

    Args:
        fetch: reads and verifies a block range.
        sources: all sources in the order in which `pieces` will be called.
        request_bytes: size of a read request at most; 0 for MAX_READ_BYTES.
    """

    def __init__(
        self, fetch: Callable[[BlockRange], Fetched], sources: Sequence[ReadSource], request_bytes: int = 0
    ) -> None:
        self._fetch = fetch
        ranges = _plan(sources, request_bytes or MAX_READ_BYTES)
        planned = _by_block(ranges)
        uses = [planned[id(source.index), source.entry.file, block] for source in sources for block in _blocks(source)]
        self._order = [ranges[number] for number in dict.fromkeys(uses)]
        """The ranges in the order in which they are first needed."""
        self._at = _by_block(self._order)
        """(Id of an index, file, block) -> the position in `_order` of the range that has this block."""
        self._uses = Counter(number for source in sources for number in self._ranges_of(source))
        """For each range, the sources that have yet to read it."""
        self._requested = 0
        """All ranges before this one have been requested."""
        self._threads = ThreadPoolExecutor(READ_AHEAD, thread_name_prefix="restore")
        self._futures: dict[int, Future[Fetched]] = {}

    def pieces(self, source: ReadSource) -> Iterator[memoryview]:
        """Yield the bytes of a plain source's rows."""
        size = source.index.content_block_bytes
        file = source.entry.file
        at = source.start
        while at < source.stop:
            number = self._at[id(source.index), file, at // size]
            start = at - self._order[number].first * size
            data = self._get(number)
            assert not isinstance(data, SealedBlocks)
            piece = memoryview(data)[start : start + source.stop - at]
            self._uses[number] -= 1
            yield piece
            at += len(piece)

    def decrypt_into(self, source: ReadSource, out: memoryview) -> None:
        """Put the bytes of a sealed source's rows into `out`."""
        size = source.index.content_block_bytes
        at = source.start
        while at < source.stop:
            number = self._at[id(source.index), source.entry.file, at // size]
            blocks = self._get(number)
            assert isinstance(blocks, SealedBlocks)
            self._uses[number] -= 1
            at += blocks.read_into(at - self._order[number].first * size, out[at - source.start :])

    def whole(self, source: ReadSource) -> bytes | bytearray:
        """Return the bytes of a source's rows."""
        if not source.index.terms:
            return b"".join(self.pieces(source))
        self.decrypt_into(source, memoryview(data := bytearray(source.stop - source.start)))
        return data

    def close(self) -> None:
        """Stop reading ahead."""
        self._threads.shutdown(wait=True, cancel_futures=True)

    def _ranges_of(self, source: ReadSource) -> set[int]:
        return {self._at[id(source.index), source.entry.file, block] for block in _blocks(source)}

    def _get(self, number: int) -> Fetched:
        """Return a range's content. Also request the next ranges, and evict those that are no longer needed."""
        ahead = range(max(number, self._requested), min(len(self._order), number + 1 + READ_AHEAD))
        self._requested = max(self._requested, ahead.stop)
        for candidate in (number, *ahead):
            if candidate not in self._futures:
                self._futures[candidate] = self._threads.submit(self._fetch, self._order[candidate])
        outside_window = [
            candidate for candidate in self._futures if not number - 1 <= candidate <= number + READ_AHEAD
        ]
        needed = [candidate for candidate in outside_window if self._uses[candidate] > 0][-_MAX_KEPT:]
        for old in set(outside_window).difference(needed):
            del self._futures[old]
        return self._futures[number].result()


def _blocks(source: ReadSource) -> range:
    """Return the numbers of the blocks that contain a source's bytes."""
    size = source.index.content_block_bytes
    return range(source.start // size, -(-source.stop // size)) if source.start < source.stop else range(0)


def _by_block(ranges: Sequence[BlockRange]) -> dict[tuple[int, int, int], int]:
    """Return the number of the range that has each block, by the id of its index, its file and its own number."""
    return {
        (id(block_range.index), block_range.file, block): number
        for number, block_range in enumerate(ranges)
        for block in range(block_range.first, block_range.stop)
    }


def _plan(sources: Sequence[ReadSource], request_bytes: int) -> list[BlockRange]:
    """Return the needed blocks, joined into ranges, with the files in the order in which they are first needed."""
    needed: dict[tuple[int, int], tuple[PartIndex, set[int]]] = {}
    for source in sources:
        key = (id(source.index), source.entry.file)
        blocks = needed.setdefault(key, (source.index, set()))[1]
        blocks.update(_blocks(source))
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
