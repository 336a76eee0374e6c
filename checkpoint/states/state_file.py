"""A stage's whole state as one file.

Snapshots have this format, and so does the state that a new replica fetches from the others:

    values of all tensors, one after the other | index | size and hash of the index

The values have the order of the stage's inventory (its list of tensors), with nothing between them. So all replicas
write the same bytes, whatever their layout, and each range of them can come from another replica. The index is that of
a checkpoint's part, so that a `Reader` reads both.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from blake3 import blake3

from checkpoint.format.errors import DamagedError
from checkpoint.format.hashing import DIGEST_BYTES
from checkpoint.format.part_index import MAX_INDEX_BYTES, DataFile, Entry, PartIndex, parse_index
from checkpoint.format.slices import SliceLike, TensorSlice
from checkpoint.format.strict_json import MalformedError
from checkpoint.format.tensor_entry import value_bytes
from checkpoint.reader import Reader, StoredPart
from checkpoint.storage.store import Store

if TYPE_CHECKING:
    from torch import Tensor

FOOTER = struct.Struct(f"<Q{DIGEST_BYTES}s")
"""The last bytes of the file: size and BLAKE3 hash of the index before them."""
WRITER = "state"
"""Name of the writer in all indexes, so that they are equal as well."""


def index_of(stage: int, inventory: Iterable[SliceLike], block_bytes: int, blocks: Sequence[str]) -> PartIndex:
    """Return the index of a state.

    Args:
        stage: the stage that it belongs to.
        inventory: slices of the stage, in their order.
        block_bytes: size of the blocks that have a hash.
        blocks: BLAKE3 hash of each block, hexadecimal.
    """
    entries = []
    at = 0
    for piece in map(TensorSlice.of, inventory):
        entries.append(Entry(piece, 0, at, piece.nbytes, at))
        at += piece.nbytes
    return PartIndex(stage, 0, 1, WRITER, block_bytes, (DataFile(at, tuple(blocks)),), tuple(entries))


def write_state(
    file: BinaryIO,
    stage: int,
    inventory: Sequence[SliceLike],
    tensors: Iterable[tuple[SliceLike, Tensor]],
    block_bytes: int,
) -> None:
    """Write a state, one tensor at a time.

    Args:
        file: an empty file.
        stage: the stage that the state belongs to.
        inventory: slices of the stage.
        tensors: the same slices with their values, in the same order.
        block_bytes: size of the blocks that get a hash.

    Raises ValueError when the tensors do not match the inventory, and OSError.
    """
    hashes = _BlockHashes(block_bytes)
    for wanted, (described, values) in zip(inventory, tensors, strict=True):
        if (described.name, tuple(values.shape)) != (wanted.name, wanted.sizes):
            actual = f"{described.name!r} of shape {tuple(values.shape)}"
            raise ValueError(f"tensor {wanted.name!r} of shape {wanted.sizes} was expected, but there is {actual}.")
        data = value_bytes(values)
        hashes.add(data)
        file.write(data)
    write_index(file, index_of(stage, inventory, block_bytes, hashes.finish()))


def write_index(file: BinaryIO, index: PartIndex) -> None:
    """Write the index and what follows it. The file is at the end of the values."""
    data = index.to_bytes()
    file.write(data)
    file.write(FOOTER.pack(len(data), blake3(data).digest()))


def block_hashes(tensors: Iterable[Tensor], block_bytes: int) -> list[str]:
    """Return the hashes that `write_state` would give the blocks of these tensors."""
    hashes = _BlockHashes(block_bytes)
    for values in tensors:
        hashes.add(value_bytes(values))
    return hashes.finish()


class _BlockHashes:
    """Hashes consecutive bytes in blocks."""

    def __init__(self, block_bytes: int) -> None:
        self._size = block_bytes
        self._filled = 0
        self._hash = blake3()
        self._done: list[str] = []

    def add(self, data: memoryview) -> None:
        while data:
            piece = data[: self._size - self._filled]
            self._hash.update(piece)
            self._filled += len(piece)
            data = data[len(piece) :]
            if self._filled == self._size:
                self._end_block()

    def _end_block(self) -> None:
        self._done.append(self._hash.hexdigest())
        self._hash = blake3()
        self._filled = 0

    def finish(self) -> list[str]:
        """Return the hashes; the last block may be shorter."""
        if self._filled:
            self._end_block()
        return self._done


def read_index(path: Path) -> PartIndex:
    """Return the index of a state file after comparing its hash. Raises DamagedError."""
    try:
        with path.open("rb") as file:
            return index_in(file, path.name)
    except OSError as error:
        raise DamagedError(path.name, f"cannot be read ({error.strerror})") from None


def index_in(file: BinaryIO, name: str, expected: bytes | None = None) -> PartIndex:
    """Return the index of an open state file. `expected` is its hash, if known. Raises DamagedError and OSError."""
    end = file.seek(0, os.SEEK_END) - FOOTER.size
    file.seek(max(0, end))
    size, digest = FOOTER.unpack(file.read(FOOTER.size)) if end >= 0 else (-1, b"")
    if not 0 <= size <= min(end, MAX_INDEX_BYTES):
        raise DamagedError(name, "is not a whole state")
    file.seek(end - size)
    data = file.read(size)
    if blake3(data).digest() != digest or expected not in (None, digest):
        raise DamagedError(name, "has an index that does not match its hash")
    try:
        index = parse_index(data)
    except MalformedError as error:
        raise DamagedError(name, f"has a malformed index: {error}") from None
    if len(index.files) != 1 or index.files[0].size != end - size:
        raise DamagedError(name, "does not have the size that its index says")
    return index


def open_state(path: Path) -> Reader:
    """Return a reader of a state file. Raises DamagedError."""
    part = StoredPart(read_index(path), (path.name,))
    return Reader(Store.open(str(path.parent)), path.name, [part])
