"""Sets of microbatches as bits. As lists, those of all stages in a long round would not fit into a message."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import numpy as np


def to_bitmap(indices: Collection[int]) -> bytes:
    """Return bytes in which bit i, counted from the lowest bit of the first byte, is set for each index i."""
    bits = np.zeros(max(indices, default=-1) + 1, np.uint8)
    bits[list(indices)] = 1
    return np.packbits(bits, bitorder="little").tobytes()


def from_bitmap(bitmap: bytes) -> tuple[int, ...]:
    """Return the indices in ascending order."""
    return tuple(np.flatnonzero(np.unpackbits(np.frombuffer(bitmap, np.uint8), bitorder="little")).tolist())


def to_marks(marks: Sequence[bool]) -> bytes:
    """Return bytes in which bit i is set if mark i is."""
    return np.packbits(np.frombuffer(bytes(marks), np.uint8), bitorder="little").tobytes()


def from_marks(bitmap: bytes) -> bytes:
    """Return a byte for each bit, 0 or 1."""
    return np.unpackbits(np.frombuffer(bitmap, np.uint8), bitorder="little").tobytes()


def is_below(bitmap: bytes, end: int) -> bool:
    """Whether all indices are below `end`, and the bitmap is no longer than `end` bits need."""
    return len(bitmap) <= (end + 7) // 8 and int.from_bytes(bitmap, "little").bit_length() <= end


def has_bit(bitmap: bytes, index: int) -> bool:
    """Whether a bitmap has an index."""
    return 0 <= index < 8 * len(bitmap) and bool(bitmap[index >> 3] >> (index & 7) & 1)
