"""A pseudorandom permutation without a table, which shuffles each epoch and chooses the held-out samples."""

from __future__ import annotations

import hashlib
from typing import Any

import numpy as np
import numpy.typing as npt

_ROUNDS = 8
_WORD = 2**64 - 1


class Permutation:
    """A keyed permutation of [0, size) in O(1) memory, which computes each element independently.

    It is a Feistel network over the next power of two, with cycle walking: a result outside [0, size) is permuted
    again, on average at most twice (Black and Rogaway, "Ciphers with Arbitrary Finite Domains", 2002). Each round is a
    bijection, because XOR of one half with a hash of the other is its own inverse. It is not cryptographically secure.
    """

    def __init__(self, size: int, key: str | None) -> None:
        """Permute [0, size). Each key gives another order, and None leaves every element in its place."""
        assert 0 < size <= 2**63, size
        self._size = size
        bits = max(2, (size - 1).bit_length())
        self._low_bits = bits // 2
        self._low = (1 << self._low_bits) - 1
        self._high = (1 << (bits - self._low_bits)) - 1
        raw = b"" if key is None else hashlib.blake2b(key.encode(), digest_size=8 * _ROUNDS).digest()
        self._keys = [int.from_bytes(raw[at : at + 8], "little") for at in range(0, len(raw), 8)]

    def __call__(self, position: int) -> int:
        """Return the element at `position`, both in [0, size)."""
        assert 0 <= position < self._size, (position, self._size)
        element = self._once(position)
        while element >= self._size:
            element = self._once(element)
        return element

    def positions(self, elements: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint64]:
        """Return where each of many elements stands: the inverse of a call."""
        positions = elements.copy()
        outside = np.ones(len(positions), np.bool_)
        while outside.any():
            high: Any = positions[outside] >> self._low_bits
            low: Any = positions[outside] & self._low
            for even, odd in zip(self._keys[-2::-2], self._keys[::-2], strict=True):
                low ^= _mix(high, odd) & self._low
                high ^= _mix(low, even) & self._high
            positions[outside] = high << self._low_bits | low
            outside = positions >= self._size
        return positions

    def _once(self, value: int) -> int:
        high = value >> self._low_bits
        low = value & self._low
        for even, odd in zip(self._keys[::2], self._keys[1::2], strict=True):
            high ^= _mix(low, even) & self._high
            low ^= _mix(high, odd) & self._low
        return high << self._low_bits | low


def _mix(value: int, key: int) -> int:
    """Hash a value to 64 bits, with the last steps of splitmix64."""
    value = (value + key) & _WORD
    value = ((value ^ value >> 30) * 0xBF58476D1CE4E5B9) & _WORD
    value = ((value ^ value >> 27) * 0x94D049BB133111EB) & _WORD
    return value ^ value >> 31
