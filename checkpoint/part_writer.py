"""Writes one part of a stage, tensor by tensor, into data files of limited size.

A *part* is the share of a stage's tensors that one participant saves in a checkpoint. `write_part` and `joint_part`
choose the slices, and pass them to a `PartWriter`. Its result is a *receipt*, with the hash of the part's index.

Memory does not depend on the size of the part: one file is being filled, and threads hash and write at most `in_flight`
others. Each file is written atomically. The index, which lists all files with their hashes, is written last.
"""

from __future__ import annotations

import io
from collections import deque
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpoint.format.errors import CheckpointError, DivergedError
from checkpoint.format.hashing import block_digests, digest
from checkpoint.format.names import PartPlace, data_file, index_file
from checkpoint.format.part_index import DataFile, Entry, PartIndex
from checkpoint.format.receipts import FileRecord, PartReceipt
from checkpoint.format.slices import SliceLike, TensorSlice, split_rows
from checkpoint.format.tensor_entry import all_finite, write_entry
from checkpoint.storage.store import Store

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class WriteSizes:
    """Sizes of files, entries and blocks. Readers find them in the index."""

    file_bytes: int = 16 << 20
    """A data file is closed when it reaches this size. Larger: fewer requests. Smaller: less memory."""
    entry_bytes: int = 4 << 20
    """Tensors are split by rows into entries of at most this size."""
    block_bytes: int = 256 << 10
    """There is a hash for each block of this size. Smaller: less to read around a range, but a larger index."""
    in_flight: int = 2
    """Number of files that may wait for the store. More: more memory, and more throughput to a distant store."""


class PartWriter:
    """Writes one part of a stage: call `add` for each tensor, then `finish`, or `abort`.

    Ranks that write a part together call `add_file` and `finish_files` instead, and one of them then `write_index`.
    Calls may come from different threads, but not at the same time.

    Args:
        store: the store to write to.
        place: the part to write.
        sizes: sizes of files, entries and blocks.
        first_file: the number of its first data file, if other ranks write those before; see `joint_part`.

    Raises CheckpointError when the checkpoint is complete already.
    """

    def __init__(self, store: Store, place: PartPlace, sizes: WriteSizes | None = None, first_file: int = 0) -> None:
        self._store = store
        self._place = place
        if store.exists(place.id.manifest):
            raise CheckpointError(f"checkpoint {place.id.folder} is complete; its files cannot be written again.")
        self._sizes = sizes or WriteSizes()
        self._buffer = io.BytesIO()
        self._filled = 0
        self._free: list[io.BytesIO] = []
        """Buffers of written files, for reuse."""
        self._entries: list[Entry] = []
        self._first_file = first_file
        self._files = first_file
        self._done: list[DataFile] = []
        self._threads = ThreadPoolExecutor(self._sizes.in_flight, thread_name_prefix="checkpoint")
        self._waiting: deque[tuple[Future[DataFile], io.BytesIO]] = deque()

    def add(self, described: SliceLike, values: Tensor) -> None:
        """Write one slice. The caller may reuse the memory of `values` afterwards.

        Raises ValueError when `values` does not have the slice's type and shape, DivergedError when a value is not
        finite, and StoreError when the store fails.
        """
        held = TensorSlice.of(described)
        if tuple(values.shape) != held.sizes or str(values.dtype) != f"torch.{held.dtype}":
            actual = f"{values.dtype} of {tuple(values.shape)}"
            expected = f"torch.{held.dtype} of {held.sizes}"
            raise ValueError(f"tensor {held.name!r} is {actual} instead of {expected}.")
        if not all_finite(values):
            raise DivergedError(held.name)
        for first, stop in split_rows(held, self._sizes.entry_bytes):
            self._append(held.take_rows(first, stop), values[first:stop] if held.sizes else values)
            if self._filled >= self._sizes.file_bytes:
                self._send()

    def add_file(self, entries: Iterable[tuple[TensorSlice, Tensor]]) -> None:
        """Write exactly one data file, with an entry for each slice. Used instead of `add`, and raises like it."""
        for held, values in entries:
            if not all_finite(values):
                raise DivergedError(held.name)
            self._append(held, values)
        self._send()

    def _append(self, rows: TensorSlice, values: Tensor) -> None:
        length, payload = write_entry(self._buffer, self._filled, values)
        self._entries.append(Entry(rows, self._files, self._filled, length, payload))
        self._filled += length

    @property
    def behind(self) -> bool:
        """Whether `in_flight` files are waiting for the store, so that `add` may have to wait as well."""
        return sum(not future.done() for future, _ in self._waiting) >= self._sizes.in_flight

    def finish(self) -> PartReceipt:
        """Write the last data file and the index, and return the receipt. Raises StoreError."""
        return self.write_index(self.finish_files())

    def finish_files(self) -> PartIndex:
        """Wait until the data files are written, and return an index that lists only them. Raises StoreError."""
        try:
            if self._filled:
                self._send()
            while self._waiting:
                self._wait()
        finally:
            self.abort()
        return self._index()

    def write_index(self, index: PartIndex) -> PartReceipt:
        """Write the index of the whole part, and return the receipt. Raises StoreError."""
        place = self._place
        data = index.to_bytes()
        self._write(f"{place.folder}/{index_file(place.part, place.writer)}", data)
        record = FileRecord(len(data), digest(data))
        size = sum(file.size for file in index.files)
        return PartReceipt(place.part, place.parts, place.writer, record, len(index.files), size)

    def _index(self) -> PartIndex:
        place = self._place
        files = tuple(self._done)
        entries = tuple(self._entries)
        return PartIndex(place.stage, place.part, place.parts, place.writer, self._sizes.block_bytes, files, entries)

    def discard(self) -> None:
        """Abort after a failure. The files stay, since a later attempt of this writer replaces them."""
        self.abort()

    def abort(self) -> None:
        """Stop writing and release memory. Files that were written stay, but no receipt names them."""
        for future, _ in self._waiting:
            future.cancel()
        self._threads.shutdown(wait=True)
        self._waiting.clear()
        self._free.clear()
        self._buffer = io.BytesIO()
        self._filled = 0

    def _send(self) -> None:
        """Hand the current file to a thread, after waiting until fewer than `in_flight` files are being written."""
        while len(self._waiting) >= self._sizes.in_flight:
            self._wait()
        place = self._place
        path = f"{place.folder}/{data_file(place.part, place.writer, self._files)}"
        work = self._threads.submit(self._put, path, self._buffer, self._filled)
        self._waiting.append((work, self._buffer))
        self._buffer = self._free.pop() if self._free else io.BytesIO()
        self._filled = 0
        self._files += 1

    def _wait(self) -> None:
        """Wait for the oldest file that is being written."""
        work, buffer = self._waiting.popleft()
        self._done.append(work.result())
        self._free.append(buffer)

    def _put(self, path: str, buffer: io.BytesIO, size: int) -> DataFile:
        with buffer.getbuffer() as whole, whole[:size] as view:
            self._write(path, view)
            return DataFile(size, block_digests(view, self._sizes.block_bytes))

    def _write(self, path: str, data: bytes | memoryview) -> None:
        self._store.put(path, data)
