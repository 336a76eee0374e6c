"""Writes a copy of a state file whose chunks arrive in any order, and verifies it without reading it all again.

The file's index has a hash for each block of values, and a chunk is exactly one block. So each chunk is hashed as it is
written, and `wrong_chunks` compares these hashes with the index once that has arrived too.

    file:    | values                      | index | footer |
    chunks:  | 0       | 1       | 2          | 3           |

Chunk 2 also has the start of the index, so its values are read back and hashed alone.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from checkpoint.format.errors import DamagedError
from checkpoint.format.hashing import digest
from checkpoint.states.state_file import FOOTER, index_in
from checkpoint.storage.atomic_file import atomic_large_write

_ARRIVING = "arriving.copy"
"""The copy's name until `finish` renames it. New shards delete unfinished files that are named like states."""


def state_identity(path: Path) -> tuple[int, bytes]:
    """Return the size of a state file, and the hash of its index, which stands for all its bytes. Raises OSError."""
    with path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(size - FOOTER.size)
        return size, FOOTER.unpack(file.read(FOOTER.size))[1]


class StateCopy:
    """A copy in progress: call `write` for all chunks, then `wrong_chunks`, and then `finish` or `discard`.

    The file gets its name only in `finish`; `discard` leaves nothing. All methods block, and raise OSError.

    Args:
        path: the copy's name, in a folder that exists. Only one copy at a time is written there.
        block_bytes: the size of a chunk, and of the blocks that the state's index has hashes of.
    """

    def __init__(self, path: Path, block_bytes: int) -> None:
        self._path = path
        self._block_bytes = block_bytes
        self._hashes: dict[int, str] = {}
        self._writing = contextlib.ExitStack()
        self._file = self._writing.enter_context(atomic_large_write(path.with_name(_ARRIVING)))

    def write(self, chunks: dict[int, bytes]) -> None:
        """Write chunks, given by their numbers."""
        for number, data in chunks.items():
            self._file.seek(number * self._block_bytes)
            self._file.write(data)
            self._hashes[number] = digest(data)

    def wrong_chunks(self, index_digest: bytes) -> list[int]:
        """Return the chunks that may differ from those of the state with this index. Call it when all are written."""
        self._file.flush()
        with open(self._file.fileno(), "rb", closefd=False) as file:
            try:
                index = index_in(file, self._path.name, index_digest)
            except DamagedError:
                return sorted(self._hashes)  # it is not even known where the index begins
            (values,) = index.files
            last, rest = divmod(values.size, self._block_bytes)
            file.seek(last * self._block_bytes)  # the index begins in the chunk of the last values
            actual = self._hashes | {last: digest(file.read(rest))}
        return [number for number, expected in enumerate(values.blocks) if actual.get(number) != expected]

    def finish(self) -> None:
        """Make the copy durable, and give it its name."""
        self._writing.close()
        self._path.with_name(_ARRIVING).replace(self._path)

    def discard(self) -> None:
        """Drop the copy, unless it is finished."""
        with contextlib.suppress(OSError):  # a full disk refuses what is still buffered
            self._writing.__exit__(InterruptedError, InterruptedError(), None)
