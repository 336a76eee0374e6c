"""Memory for activations and their gradients, which the control process shares with its shards.

A link receives into it and sends from it, so the control process copies nothing. Each message has a file without a
name, which shards get as a descriptor, and which the system frees with the last process that has it. On Linux that is
anonymous memory (`memfd_create`), so the size of /dev/shm does not limit it. Elsewhere it is a temporary file. Where
neither is to be had, tensors travel through the shards' sockets.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import mmap
import os
import resource
import tempfile
import weakref
from collections import deque

import numpy as np

from actors.shards.group import Array
from sharding.anonymous_files import anonymous_file, has_anonymous_files

logger = logging.getLogger(__name__)

MIN_SHARED = 512 << 10
"""Fewer bytes pass a socket sooner than a file is handed over and mapped."""
_SPARE_DISK = 1 << 30
"""What a temporary file leaves free. Writing to a mapped file on a full disk would kill the process."""
_MAX_FILES = 1024
_DESCRIPTORS_PER_FILE = 16
"""A file takes two, so those of the links and those of the results leave three quarters of the descriptors free."""


def grow(descriptor: int, nbytes: int) -> None:
    """Let a file have at least this size. Raises OSError."""
    if os.fstat(descriptor).st_size >= nbytes:
        return
    disk = os.fstatvfs(descriptor)
    if disk.f_blocks and disk.f_bavail * disk.f_frsize < nbytes + _SPARE_DISK:  # anonymous memory has no blocks
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    os.ftruncate(descriptor, nbytes)


class _Mapping(mmap.mmap):
    """A memory map that knows its file's descriptor, so that `find_shared` can find the file of any view."""

    descriptor: int


def find_shared(array: Array) -> tuple[int, int] | None:
    """Return the descriptor of the file that has a contiguous array, and its offset there; None for any other array.

    The descriptor is open as long as the array exists.
    """
    owner: object = array
    while isinstance(owner, np.ndarray | memoryview):
        owner = owner.base if isinstance(owner, np.ndarray) else owner.obj
    if not (isinstance(owner, _Mapping) and array.flags.c_contiguous):
        return None
    return owner.descriptor, array.ctypes.data - np.frombuffer(owner, np.uint8).ctypes.data


class TensorFile:
    """The memory of one message. Raises OSError."""

    def __init__(self, nbytes: int) -> None:
        self.descriptor = _new_descriptor()
        weakref.finalize(self, os.close, self.descriptor)
        grow(self.descriptor, nbytes)
        self.memory = np.empty(0, np.uint8)
        """All its bytes, as far as they are mapped."""
        self.map()

    def map(self) -> None:
        """Map all of the file, which a shard may have enlarged. Raises OSError."""
        if (nbytes := os.fstat(self.descriptor).st_size) > len(self.memory):
            mapping = _Mapping(self.descriptor, nbytes)
            mapping.descriptor = self.descriptor
            self.memory = np.frombuffer(mapping, np.uint8)


class SharedTensors:
    """Files of the control process. Its methods are called in the event loop.

    A file is used again once no array refers to it, since new memory costs a page fault for every 4 KiB. Free files
    make way for new ones, so all of them together are about as large as the most that were in use at once.
    """

    def __init__(self) -> None:
        self._used: set[TensorFile] = set()
        self._free: list[TensorFile] = []
        """The one that has been free for longest comes first."""
        self._released: deque[TensorFile] = deque()
        """The files of arrays that are gone. Python may free an array in any thread."""
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._max_files = min(_MAX_FILES, limit // _DESCRIPTORS_PER_FILE) if limit > 0 else _MAX_FILES
        self._has_warned = False

    @property
    def nbytes(self) -> int:
        """The size of all files, used or free."""
        return sum(len(file.memory) for file in (*self._used, *self._free))

    def new(self, nbytes: int) -> Array:
        """Return bytes with arbitrary values. They are shared, unless they are few or no file is to be had."""
        file = self.take(nbytes) if nbytes >= MIN_SHARED else None
        return np.empty(nbytes, np.uint8) if file is None else self.array_of(file, nbytes)

    def take(self, nbytes: int) -> TensorFile | None:
        """Return a file for this many bytes; None if there is none. It is used again only after `array_of`."""
        self._collect()
        for file in reversed(self._free):
            if nbytes <= len(file.memory) <= 2 * nbytes:
                self._free.remove(file)
                return file
        freed = 0
        while self._free and freed < nbytes:
            freed += len(self._free.pop(0).memory)
        if len(self._used) + len(self._free) >= self._max_files:
            return None
        try:
            return TensorFile(nbytes)
        except OSError as error:
            if not self._has_warned:
                logger.warning("Activations reach the devices more slowly, since no memory can be shared: %s.", error)
            self._has_warned = True
            return None

    def array_of(self, file: TensorFile, nbytes: int) -> Array:
        """Return the first bytes of a file that was taken. It is free again when they and all their views are gone."""
        array = np.frombuffer(file.memory.data, np.uint8, nbytes)  # the views of a slice would not refer to the slice
        self._used.add(file)
        weakref.finalize(array, self._released.append, file)
        return array

    def shrink(self) -> None:
        """Free the memory that is not in use."""
        self._collect()
        self._free.clear()

    def _collect(self) -> None:
        while self._released:
            file = self._released.popleft()
            self._used.remove(file)
            self._free.append(file)


def _new_descriptor() -> int:
    if has_anonymous_files():
        with contextlib.suppress(OSError):  # a sandbox may forbid it
            return anonymous_file("tessera-tensors")
    with tempfile.TemporaryFile(prefix="tessera-tensors-") as file:
        return os.dup(file.fileno())
