"""Several ranks write one state file, each its own slices in their place. The bytes are those of `write_state`.

A *state file* has a whole stage; see `state_file`. It serves as a snapshot, or for another replica to fetch. Rank 0
creates the file, all ranks write their values at the right offsets, and rank 0 appends the index.

A rank hashes the blocks that it fills alone while it writes them. A block that has values of several ranks is read back
afterwards, by the rank whose values begin it.

    values:  | tensor 0, rank 0 | tensor 0, rank 1 | tensor 1, rank 0 | ... | index
    blocks:  | 0         | 1         | 2         | 3         | ...

Here, rank 0 hashes block 0 as it writes, and reads block 1 back. There are three `Ranks.agree` in a row: create the
file; write and check the total size; hash the shared blocks and append the index.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import sys
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, BinaryIO

from blake3 import blake3

from checkpoint.format.errors import DivergedError
from checkpoint.format.hashing import digest
from checkpoint.format.part_index import Entry
from checkpoint.format.slices import DTYPE_BYTES, SliceLike
from checkpoint.format.tensor_entry import all_finite, value_bytes
from checkpoint.states.state_file import index_of, write_index
from checkpoint.storage.atomic_file import fsync_handle
from checkpoint.storage.ranks import Ranks

if TYPE_CHECKING:
    from torch import Tensor

_AT_ONCE = 1 << 18
"""This many values are tested, hashed and written before the next ones, while they are in the processor's cache."""
_LONGEST_PATH = 1024


def write_state_jointly(
    ranks: Ranks,
    create: Callable[[], contextlib.AbstractContextManager[BinaryIO]],
    stage: int,
    inventory: Sequence[SliceLike],
    own: deque[tuple[SliceLike, Tensor]],
    block_bytes: int,
    *,
    must_be_finite: bool = True,
) -> None:
    """Write a state together with the other ranks, and return when it is whole.

    Args:
        ranks: the processes that write the state.
        create: called on rank 0. Its context has an empty file, and ends with an error if any rank has failed.
        stage: the stage that the state belongs to.
        inventory: the whole tensors of the stage.
        own: this rank's slices, best in the order of the inventory; each is a range of its flattened tensor. They are
            removed as they are written, so that their memory becomes free.
        block_bytes: size of the blocks that get a hash.
        must_be_finite: whether an infinite value or a NaN is an error.

    Raises on all ranks: OSError, DivergedError, and ValueError when the slices do not add up to the inventory.
    """
    layout = index_of(stage, inventory, block_bytes, ())
    size = layout.files[0].size
    entries = {entry.slice.name: entry for entry in layout.entries}
    files: list[BinaryIO] = []
    with contextlib.ExitStack() as created:

        def begin(_: object) -> str:
            """On rank 0: create the file at its full size, and return a path by which all ranks can open it."""
            files.append(created.enter_context(create()))
            files[0].truncate(size)
            return _path_for_other_processes(files[0])

        path = ranks.agree(lambda: None, begin)
        writer = _RankWriter(path, size, block_bytes)

        def check_size(written: list[int]) -> None:
            if sum(written) != size:
                raise ValueError(f"the ranks have written {sum(written)} bytes of a state of {size}.")

        def end(hashes_by_rank: list[dict[int, str]]) -> None:
            """On rank 0: append the index with the hashes of all ranks, and complete the file."""
            hashes = {number: block for of_rank in hashes_by_rank for number, block in of_rank.items()}
            blocks = [hashes[number] for number in range(-(-size // block_bytes))]
            files[0].seek(size)
            write_index(files[0], index_of(stage, inventory, block_bytes, blocks))
            created.close()

        ranks.agree(lambda: writer.write(own, entries, must_be_finite), check_size)
        ranks.agree(writer.hashes, end)


def _path_for_other_processes(file: BinaryIO) -> str:
    """Return a path by which other processes can open a file. On Linux, it also works for a file without a name."""
    if sys.platform == "darwin":
        return os.fsdecode(fcntl.fcntl(file, fcntl.F_GETPATH, bytes(_LONGEST_PATH)).rstrip(b"\0"))
    return f"/proc/{os.getpid()}/fd/{file.fileno()}"


def _position(entry: Entry, described: SliceLike) -> int:
    """Return where a slice of an entry's tensor begins in the file."""
    element = 0
    for offset, length in zip(described.offsets, described.shape, strict=True):
        element = element * length + offset
    return entry.payload + element * DTYPE_BYTES[described.dtype]


class _RankWriter:
    """Writes and hashes one rank's ranges of a file whose values have `size` bytes."""

    def __init__(self, path: str, size: int, block_bytes: int) -> None:
        self._path = path
        self._size = size
        self._block_bytes = block_bytes
        self._hashes: dict[int, str] = {}
        self._begun: list[int] = []
        """The blocks whose first byte this rank has written."""
        self._hash = blake3()
        self._hashed_to = -1
        """The place in the file up to which `_hash` has the bytes of its block."""

    def write(self, own: deque[tuple[SliceLike, Tensor]], entries: dict[str, Entry], must_be_finite: bool) -> int:
        """Write the slices durably, and return the number of their bytes."""
        written = 0
        with open(self._path, "r+b") as file:
            while own:
                described, values = own.popleft()
                at = file.seek(_position(entries[described.name], described))
                flat = values.reshape(-1)
                for start in range(0, len(flat), _AT_ONCE):
                    piece = flat[start : start + _AT_ONCE]
                    if must_be_finite and not all_finite(piece):
                        raise DivergedError(described.name)
                    data = value_bytes(piece)
                    self._add(data, at)
                    at += file.write(data)
                written += values.nbytes
            file.flush()
            fsync_handle(file.fileno(), os.path.dirname(os.path.realpath(self._path)))
        return written

    def _add(self, data: memoryview, at: int) -> None:
        """Hash bytes that are written at `at`. A block gets its hash here only if this rank writes it all, in order."""
        while data:
            number, skipped = divmod(at, self._block_bytes)
            piece = data[: self._block_bytes - skipped]
            if not skipped:
                self._begun.append(number)
                self._hash.reset()
                self._hashed_to = at
            if self._hashed_to == at:
                self._hash.update(piece)
                self._hashed_to += len(piece)
                if self._hashed_to == min(self._size, (number + 1) * self._block_bytes):
                    self._hashes[number] = self._hash.hexdigest()
            at += len(piece)
            data = data[len(piece) :]

    def hashes(self) -> dict[int, str]:
        """Return the hash of each block that this rank has begun. All ranks must have written by now."""
        with open(self._path, "rb") as file:
            for number in self._begun:
                if number not in self._hashes:
                    start = file.seek(number * self._block_bytes)
                    self._hashes[number] = digest(file.read(min(self._block_bytes, self._size - start)))
        return self._hashes
