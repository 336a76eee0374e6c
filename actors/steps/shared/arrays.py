"""Flat float32 vectors, the chunks in which they travel, and their hashes.

A stage's gradient or state is one flat vector, which is cut into *chunks* to be averaged or fetched. All replicas must
cut it alike and hash it alike, because a decision names an average by the hashes of its chunks.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
from blake3 import blake3

Float32 = npt.NDArray[np.float32]
Chunk = npt.NDArray[Any]
"""A part of a vector as it travels: float32, or the bytes of a rounded average."""


@dataclass(frozen=True)
class KeptGradient:
    """A placeholder for a gradient that stays in the shards, because no other participant needs its values."""

    number: int
    """The number of the first request that it has answered. Equal numbers mean equal values."""
    sum_of_squares: float

    def tobytes(self) -> bytes:
        """Return what tells it from other gradients of this process, as the bytes of an array do."""
        return str(self.number).encode()


CHUNK = 1 << 18
"""Elements of a chunk: 1 MiB of float32. Larger chunks overlap less, smaller ones cost more headers."""
MAX_HASHES = 57_000
"""The hashes of a vector's chunks have to fit into one message. A vector that would have more has larger chunks."""

# A short vector has up to 8 chunks for each replica while they have this many elements. Then the halves of an
# all-reduce overlap, and shares can be unequal.
TURNS = 8
SHORT = 1 << 15


def chunk_size(length: int, replicas: int) -> int:
    """Return the elements of one chunk, so that every replica owns an equal part of a short vector too."""
    # Each replica gets up to `TURNS` chunks, as long as these have at least `SHORT` elements.
    chunks = 1
    if replicas > 1:
        chunks = replicas * min(TURNS, max(1, length // (replicas * SHORT)))
    return max(1, min(largest_chunk(length), math.ceil(length / chunks)))


def largest_chunk(length: int) -> int:
    """Return the elements that a chunk of a vector has at most: `CHUNK`, up to 15 billion elements."""
    return max(CHUNK, -(-length // MAX_HASHES))


SMALLEST = 1 << 16
"""Elements of a chunk at least: 256 KiB of float32, a fifth of a second at 10 Mbit/s."""
MAX_AVERAGES = 4
"""Complete averages that are kept of one step."""

CACHED = 1 << 16
"""Elements that stay in a core's cache as float32 and float64 together."""
SHORT_ROW = 2048
"""Elements of a dot product that BLAS computes in the calling thread. OpenBLAS begins to share it above 10,000."""
SMALLEST_OFFLOADED = 1 << 16
"""A chunk with fewer elements is added and hashed in the control thread: handing it over would take about as long."""

HASH_BYTES = 16
PROJECTIONS = 256
"""Random projections by which two tensors are compared. They give a distance to about 5 %."""


def sum_of_squares(values: npt.NDArray[Any]) -> float:
    """Return the sum of a vector's squares, computed in float64 and in blocks that stay in a processor's cache."""
    total = 0.0
    for begin in range(0, len(values), CACHED):
        total += squares_by_rows(values[begin : begin + CACHED].astype(np.float64, copy=False))
    return total


def squares_by_rows(values: npt.NDArray[Any]) -> float:
    """Return the sum of a vector's squares. Each row of `SHORT_ROW` values is added in the vector's own dtype.

    This is a MeshActor's only call of BLAS. A long row would wake its threads, which spin afterwards, and take the
    cores from TLS and from the shards. NumPy's own loops take twice as long.
    """
    whole = len(values) - len(values) % SHORT_ROW
    total = 0.0
    for rows in (values[:whole].reshape(-1, 1, SHORT_ROW), values[whole:].reshape(1, 1, -1)):
        if rows.size:
            total += float(np.matmul(rows, rows.transpose(0, 2, 1)).sum(dtype=np.float64))
    return total


def vector_norm(values: npt.NDArray[Any]) -> float:
    """Return the Euclidean norm of a vector, computed in float64."""
    return math.sqrt(sum_of_squares(values))


def rank_ranges(length: int, ranks: int) -> list[range]:
    """Return the elements of a flat vector that each rank exports and applies."""
    size = -(-length // ranks)
    return [range(min(length, rank * size), min(length, (rank + 1) * size)) for rank in range(ranks)]


def digest(values: Chunk) -> bytes:
    """Return the BLAKE3 hash of a chunk, shortened to HASH_BYTES."""
    return blake3(values.view(np.uint8).data).digest(length=HASH_BYTES)


def average_digest(hashes: Iterable[bytes]) -> str:
    """Return the hash by which a decision names an average, from the hashes of its chunks.

    The chunks are those of `averaging/formats.py`.
    """
    return blake3(b"".join(hashes)).hexdigest(length=HASH_BYTES)


def as_checksum(hashed: str) -> str:
    """Mark a hash of parameters as a checksum, which detects faults but not lies. The length stays the same."""
    return "s" + hashed[1:]


def is_checksum(hashed: str) -> bool:
    """Whether `as_checksum` has made it. Other hashes are hexadecimal."""
    return hashed.startswith("s")


def same_squares(one: float, other: float, tolerance: float = 1e-6) -> bool:
    """Whether two sums of squares are equal, up to the order in which different processors add them."""
    return repr(one) == repr(other) or math.isclose(one, other, rel_tol=tolerance)


def tensors_digest(tensors: Sequence[npt.NDArray[Any]]) -> bytes:
    """Return the hash of the tensors of a message, whose shapes and dtypes are known."""
    hasher = blake3(bytes([len(tensors)]))
    for array in tensors:
        hasher.update(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
    return hasher.digest()
