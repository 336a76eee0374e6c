"""Cuts states, averages and frozen weights into chunks, so that each can be fetched and checked by its own hash."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from actors.steps.shared.arrays import HASH_BYTES, SMALLEST, Chunk, Float32, digest, largest_chunk

MAX_PROVIDERS = 3
"""Replicas that one participant of a large mesh asks at a time."""
MAX_CHUNKS = 2048
"""Chunks of one state while they are smaller than `CHUNK` elements."""


def state_chunk_size(length: int, smallest: int = SMALLEST) -> int:
    """Return the elements of the chunks of a state.

    Args:
        length: elements of the state.
        smallest: elements of a chunk at least.
    """
    return min(largest_chunk(length), max(smallest, -(-length // MAX_CHUNKS)))


@dataclass(frozen=True)
class Chunking:
    """How a vector is cut."""

    length: int
    """Elements of the vector."""
    size: int
    """Elements of all chunks but the last."""

    @property
    def count(self) -> int:
        """How many chunks there are."""
        return -(-self.length // self.size)

    def elements(self, chunk: int) -> int:
        """Elements of chunk number `chunk`; 0 where there is none."""
        return max(0, min(self.size, self.length - chunk * self.size)) if chunk >= 0 else 0

    def cut(self, values: Float32, chunk: int) -> Float32:
        """Chunk number `chunk` of a vector; a view."""
        return values[chunk * self.size : (chunk + 1) * self.size]

    def hashes(self, values: Float32) -> tuple[bytes, ...]:
        """Hash of each chunk of a vector."""
        return tuple(digest(self.cut(values, chunk)) for chunk in range(self.count))

    def fits(self, hashes: Sequence[bytes]) -> bool:
        """Whether these can be the hashes of such a vector."""
        return (
            self.length > 0
            and len(hashes) == self.count
            and all(len(chunk_hash) == HASH_BYTES for chunk_hash in hashes)
        )


def weights_chunking(nbytes: int) -> Chunking:
    """Return how frozen weights of any dtype are cut: their bytes count as a vector of float32."""
    length = -(-nbytes // 4)
    return Chunking(length, state_chunk_size(length))


class ChunksInMemory:
    """Implements `ChunkSource` with a vector that is in memory.

    Args:
        values: the vector.
        size: elements of a chunk.
        hashes: of all chunks, if they are known.
    """

    def __init__(self, values: Float32, size: int = SMALLEST, hashes: tuple[bytes, ...] = ()) -> None:
        self._values = values
        self._chunking = Chunking(len(values), size)
        self.hashes = hashes or self._chunking.hashes(values)
        """The hash of each chunk."""

    def read(self, chunk: int) -> Float32:
        """Return a chunk; a view."""
        return self._chunking.cut(self._values, chunk)


@dataclass(frozen=True)
class RoundedChunks:
    """Implements `ChunkSource` with the bytes of a rounded average."""

    codes: tuple[Chunk, ...]
    hashes: tuple[bytes, ...]

    def read(self, chunk: int) -> Chunk:
        """Return the bytes of a chunk."""
        return self.codes[chunk]
