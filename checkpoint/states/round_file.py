"""One round's average as a file, from which the state after that round can be computed again.

With local steps, a snapshot need not be a whole state. The average of the replicas is enough to repeat the round's
outer step on the previous snapshot; see `snapshot_folder`. The file consists of:

the chunks as they have travelled | header in JSON | size and hash of the header
"""

from __future__ import annotations

import json
import os
import weakref
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import accumulate
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from checkpoint.format.errors import DamagedError
from checkpoint.states.large_files import close_in_background
from checkpoint.states.shared_state import PREFIX_BYTES
from checkpoint.states.state_file import FOOTER

VERSION = 1
Chunk = npt.NDArray[Any]


@dataclass(frozen=True)
class RoundTerms:
    """How an average is decoded and applied."""

    step: int
    length: int
    """The number of steps in the round."""
    elements: int
    replicas: int
    """The number of replicas for which its chunks were cut."""
    codec_learns: bool


def write_round(file: BinaryIO, terms: RoundTerms, chunks: Sequence[Chunk]) -> None:
    """Write an average into an empty file. Raises OSError."""
    for chunk in chunks:
        file.write(chunk.data)
    header = {
        "version": VERSION,
        "terms": asdict(terms),
        "dtype": chunks[0].dtype.name,
        "sizes": [chunk.nbytes for chunk in chunks],
        "hashes": [_hash(chunk).hex() for chunk in chunks],
    }
    data = json.dumps(header).encode()
    file.write(data + FOOTER.pack(len(data), blake3(data).digest()))


class StoredRound:
    """An open round file, which stays readable after it is deleted. Raises DamagedError."""

    def __init__(self, path: Path) -> None:
        self._name = path.name
        try:
            self._file = os.open(path, os.O_RDONLY)
            weakref.finalize(self, close_in_background, self._file).atexit = False
            end = os.fstat(self._file).st_size - FOOTER.size
            size, digest = FOOTER.unpack(os.pread(self._file, FOOTER.size, end))
            data = os.pread(self._file, size, end - size) if size <= end else b""
        except OSError as error:
            raise DamagedError(path.name, f"cannot be read ({error.strerror})") from None
        if blake3(data).digest() != digest or (header := json.loads(data))["version"] != VERSION:
            raise DamagedError(path.name, "is not a whole round of this version")
        self.terms = RoundTerms(**header["terms"])
        self.hashes = tuple(map(bytes.fromhex, header["hashes"]))
        self._dtype = np.dtype(header["dtype"])
        self._starts = list(accumulate(header["sizes"], initial=0))

    def read(self, chunk: int) -> Chunk:
        """Return a chunk without checking it. Raises OSError."""
        start = self._starts[chunk]
        return np.frombuffer(os.pread(self._file, self._starts[chunk + 1] - start, start), self._dtype)

    def verified(self, chunk: int) -> Chunk:
        """Return a chunk. Raises DamagedError and OSError."""
        values = self.read(chunk)
        if _hash(values) != self.hashes[chunk]:
            raise DamagedError(self._name, f"has a chunk ({chunk}) that does not match its hash")
        return values


def _hash(chunk: Chunk) -> bytes:
    return blake3(chunk.data.cast("B")).digest(length=PREFIX_BYTES)
