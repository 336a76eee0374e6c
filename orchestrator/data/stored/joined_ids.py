"""Token ids that are read in ranges from several pieces, as if they were one array."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt

from orchestrator.data.tokens.id_store import Tokens, TokenSequence


class JoinedIds:
    """Implements `TokenSequence`.

    Args:
        lengths: tokens of each piece.
        read: (piece, start, stop) -> those tokens of it. Raises DataError.
        dtype: of all results.
        overlap: tokens of the next piece that each one repeats after its own.
    """

    def __init__(
        self, lengths: npt.ArrayLike, read: Callable[[int, int, int], Tokens], dtype: np.dtype[Any], overlap: int = 0
    ) -> None:
        self._starts = np.append(0, np.cumsum(lengths, dtype=np.int64))
        self._read = read
        self.dtype = dtype
        self._overlap = overlap

    def __len__(self) -> int:
        return int(self._starts[-1])

    def __getitem__(self, wanted: slice, /) -> Tokens:
        start, stop, _ = wanted.indices(len(self))
        parts = [np.empty(0, self.dtype)]
        while start < stop:
            piece = int(np.searchsorted(self._starts, start, side="right")) - 1
            first = int(self._starts[piece])
            end = min(stop, int(self._starts[piece + 1]) + self._overlap)
            parts.append(self._read(piece, start - first, end - first))
            start = end
        return np.concatenate(parts).astype(self.dtype, copy=False)


def without_ranges(ids: TokenSequence, starts: Tokens, ends: Tokens) -> JoinedIds:
    """Return the ids without these ascending ranges."""
    firsts = np.append(0, ends)

    def read(piece: int, start: int, stop: int) -> Tokens:
        return ids[int(firsts[piece]) + start : int(firsts[piece]) + stop]

    return JoinedIds(np.append(starts, len(ids)) - firsts, read, ids.dtype)
