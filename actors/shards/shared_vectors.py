"""Gradients and averages in memory that the control process shares with its shards.

The control process owns the memory. On Linux it is an anonymous file (`memfd_create`), which shards open through /proc:
the size of /dev/shm does not limit it, and the system frees it with the last process that uses it, however that ends.
Elsewhere it is a temporary file, which has a name only until the shards have opened it.

For each operation, the control process calls `SharedVectors.new`, and sends each rank a `SharedVectors.part`. The rank
maps it with `MappedVectors.open`. Once all ranks have answered, the control process calls `opened`.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import tempfile
import weakref
from dataclasses import dataclass

import numpy as np

from actors.steps.shared.arrays import Float32
from sharding.anonymous_files import anonymous_file, can_open_anonymous_files

FP32 = 4
"""Bytes of a value."""
FileId = tuple[int, int]
"""Device and inode."""


@dataclass(frozen=True)
class SharedPart:
    """Tells a shard where its part of a vector is."""

    path: str
    file: FileId
    elements: range
    existing: frozenset[FileId]
    """All files that the control process has. The shard lets go of others."""


class _File:
    """The memory of one vector."""

    def __init__(self, length: int) -> None:
        if can_open_anonymous_files():
            descriptor = anonymous_file("tessera-vector")
            name = ""
        else:
            descriptor, name = tempfile.mkstemp(prefix="tessera-vector-")
        self.path = name or f"/proc/{os.getpid()}/fd/{descriptor}"
        self.remove_name = weakref.finalize(self, _remove, name)
        weakref.finalize(self, os.close, descriptor)
        os.ftruncate(descriptor, FP32 * length)
        self.length = length
        self.id = _file_id(descriptor)
        self.memory = mmap.mmap(descriptor, FP32 * length)


class SharedVectors:
    """Allocates shared vectors in the control process. A vector's memory is reused once no array refers to it."""

    def __init__(self) -> None:
        self._used: dict[int, _File] = {}
        """Address of a vector's memory -> its file."""
        self._free: list[_File] = []
        """At most one file that is kept for reuse: new memory costs a page fault for every 4 KiB, in each process."""
        self._keeps_free = True

    def new(self, length: int) -> Float32:
        """Return a vector with arbitrary values. Raises OSError."""
        free = self._free
        self._free = []
        self._keeps_free = True
        file = free[0] if free and free[0].length == length else _File(length)
        vector = np.frombuffer(file.memory, np.float32)
        self._used[vector.ctypes.data] = file
        weakref.finalize(vector, self._release, vector.ctypes.data)  # its views refer to it
        return vector

    def _release(self, address: int) -> None:
        file = self._used.pop(address)
        if self._keeps_free:
            self._free = [file]

    def __contains__(self, vector: Float32) -> bool:
        file = self._used.get(vector.ctypes.data)
        return file is not None and vector.shape == (file.length,) and vector.flags.c_contiguous

    def part(self, vector: Float32, elements: range) -> SharedPart:
        """Return how a shard finds some elements of a vector. Keep the vector until the shard has answered."""
        file = self._used[vector.ctypes.data]
        existing = frozenset(other.id for other in (*self._used.copy().values(), *self._free))
        return SharedPart(file.path, file.id, elements, existing)

    def opened(self, vector: Float32) -> None:
        """Remove the name of a vector's file, now that all shards have opened it."""
        self._used[vector.ctypes.data].remove_name()

    def shrink(self) -> None:
        """Free all memory as soon as it is not used, until the next vector is needed."""
        self._free = []
        self._keeps_free = False


class MappedVectors:
    """Maps the control process's shared vectors into a shard's process, and keeps them mapped for reuse."""

    def __init__(self) -> None:
        self._vectors: dict[FileId, Float32] = {}

    def open(self, part: SharedPart) -> Float32:
        """Return this shard's part of a vector. Raises OSError if the control process has given it up."""
        self.keep_only(part.existing)
        if part.file not in self._vectors:
            with open(part.path, "r+b") as file:
                if _file_id(file.fileno()) != part.file:  # the number of a closed file is given to the next one
                    raise FileNotFoundError(f"{part.path} is not the shared vector any more")
                self._vectors[part.file] = np.frombuffer(mmap.mmap(file.fileno(), 0), np.float32)
        return self._vectors[part.file][part.elements.start : part.elements.stop]

    def keep_only(self, files: frozenset[FileId] = frozenset()) -> None:
        """Let go of all other vectors."""
        self._vectors = {file: vector for file, vector in self._vectors.items() if file in files}


def _file_id(descriptor: int) -> FileId:
    status = os.fstat(descriptor)
    return status.st_dev, status.st_ino


def _remove(name: str) -> None:
    if name:
        with contextlib.suppress(OSError):
            os.unlink(name)
