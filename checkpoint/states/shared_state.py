"""Both ends of the transfer of a stage's state between replicas.

A replica that joins or has fallen behind needs its stage's state from the others. The provider reads blocks from a
state file (`ProvidedState`) or from its shards' memory (`LiveState`). The receiver checks each block against its hash,
and assembles a state file (`ReceivedState`).
"""

from __future__ import annotations

import os
import threading
import weakref
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path

import numpy as np
import numpy.typing as npt

from checkpoint.format.hashing import digest
from checkpoint.format.slices import SliceLike, TensorSlice
from checkpoint.states.large_files import close_in_background, delete_large_file
from checkpoint.states.state_file import index_of, read_index, write_index

Float32 = npt.NDArray[np.float32]
PREFIX_BYTES = 16
"""The number of bytes of a block's hash that are sent to other replicas."""


class ProvidedState:
    """An open state file, of which other replicas fetch blocks.

    The file is unlinked at once, so its space is free when this object or the process is gone. Pass `keeps_name` for a
    file that has to stay, such as a snapshot.

    Raises DamagedError when the file cannot be read.
    """

    def __init__(self, path: Path, *, keeps_name: bool = False) -> None:
        index = read_index(path)
        self._size = index.files[0].size
        self._block_bytes = index.block_bytes
        self.hashes = tuple(bytes.fromhex(block)[:PREFIX_BYTES] for block in index.files[0].blocks)
        """The hash prefix of each block."""
        self._file = os.open(path, os.O_RDONLY)
        weakref.finalize(self, close_in_background, self._file).atexit = False
        if not keeps_name:
            path.unlink()

    def read(self, block: int) -> Float32:
        """Return a block. Raises OSError."""
        start = block * self._block_bytes
        data = os.pread(self._file, min(self._block_bytes, self._size - start), start)
        return np.frombuffer(data, np.float32)


@dataclass(frozen=True)
class StateMap:
    """Where a state's values are in a shard's memory."""

    pieces: tuple[tuple[str, int, int], ...]
    """The anonymous file, the offset and the bytes of each tensor, in order."""
    block_bytes: int
    blocks: tuple[str, ...]
    """The hash of each block."""


class LiveState:
    """Reads the same blocks as `ProvidedState` from a shard's memory, until its next update. Raises OSError."""

    def __init__(self, state: StateMap) -> None:
        self._state = state
        self.hashes = tuple(bytes.fromhex(block)[:PREFIX_BYTES] for block in state.blocks)
        self._starts = list(accumulate((size for _, _, size in state.pieces), initial=0))
        self._files: dict[str, int] = {}
        for path in {path for path, _, _ in state.pieces}:
            self._files[path] = os.open(path, os.O_RDONLY)
            weakref.finalize(self, close_in_background, self._files[path]).atexit = False

    def read(self, block: int) -> Float32:
        """Return a block."""
        start = block * self._state.block_bytes
        stop = min(start + self._state.block_bytes, self._starts[-1])
        segments = []
        for piece in range(bisect_right(self._starts, start) - 1, bisect_left(self._starts, stop)):
            path, offset, size = self._state.pieces[piece]
            first = max(0, start - self._starts[piece])
            segments.append(os.pread(self._files[path], min(size, stop - self._starts[piece]) - first, offset + first))
        return np.frombuffer(b"".join(segments), np.float32)


class ReceivedState:
    """A state file that is filled block by block, in any order and by several threads.

    Args:
        path: where to write. An existing file is replaced.
        stage: the stage that the state belongs to.
        inventory: slices of the stage.
        block_bytes: size of all blocks but the last.

    Raises OSError.
    """

    def __init__(self, path: Path, stage: int, inventory: Sequence[SliceLike], block_bytes: int) -> None:
        self._stage = stage
        self._inventory = inventory
        self._block_bytes = block_bytes
        self._size = sum(TensorSlice.of(described).nbytes for described in inventory)
        self._blocks: dict[int, str] = {}
        self._lock = threading.Lock()
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        delete_large_file(path)
        self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        weakref.finalize(self, close_in_background, self._file).atexit = False

    def store(self, block: int, expected: bytes, values: Float32) -> bool:
        """Write a block, and the index after the last one. Return False if the block's hash is not the expected one.

        Raises OSError.
        """
        data = np.ascontiguousarray(values).data.cast("B")
        block_hash = digest(data)
        if bytes.fromhex(block_hash)[:PREFIX_BYTES] != expected:
            return False
        self._write(data, block * self._block_bytes)
        with self._lock:
            is_new = block not in self._blocks  # a second copy must not cut off the index while shards read it
            self._blocks[block] = block_hash
            if is_new and len(self._blocks) == -(-self._size // self._block_bytes):
                self._finish()
        return True

    def _write(self, data: memoryview, at: int) -> None:
        while data:
            written = os.pwrite(self._file, data, at)
            data = data[written:]
            at = at + written

    def _finish(self) -> None:
        blocks = [self._blocks[number] for number in range(len(self._blocks))]
        os.ftruncate(self._file, self._size)
        with os.fdopen(os.dup(self._file), "wb") as file:
            file.seek(self._size)
            write_index(file, index_of(self._stage, self._inventory, self._block_bytes, blocks))
