"""How much of a message's room a value takes, without encoding it.

A step therefore has at most about 9,300 microbatches with 1 stage, 6,500 with 4, and 2,900 with 16. With 8 stages and
2,048 microbatches, a run has room for about 1,380 members, or 1,080 with Byzantine voters. With local steps, these
are about 1,060 and 850.
"""

from __future__ import annotations

from dataclasses import dataclass, is_dataclass
from enum import Enum
from typing import Any

# What the wire allows in one message: bytes without tensors, and entries in all its tuples, lists and dictionaries.
MAX_BYTES = 1 << 20
MAX_ENTRIES = 1 << 16


@dataclass(frozen=True)
class Size:
    """Upper bounds for an encoded value."""

    nbytes: int = 0
    entries: int = 0

    def __add__(self, other: Size) -> Size:
        return Size(self.nbytes + other.nbytes, self.entries + other.entries)

    def __mul__(self, times: int) -> Size:
        return Size(self.nbytes * times, self.entries * times)

    @property
    def weight(self) -> int:
        """The value's bytes, or more if the entries would run out first.

        Values fit together up to a weight of `MAX_BYTES`.
        """
        return max(self.nbytes, self.entries * (MAX_BYTES // MAX_ENTRIES))


def size_of(value: object) -> Size:
    """Return the size of a message, or of a part of one."""
    nbytes = entries = 0
    left: list[Any] = [value]
    while left:
        one = left.pop()
        kind = type(one)
        if kind is str:
            nbytes += 3 + (len(one) if one.isascii() else 4 * len(one))
        elif kind is int:
            nbytes += 1 if -32 <= one < 128 else 3 if 0 < one < 1 << 16 else 9
        elif kind is float or kind is bool or one is None:
            nbytes += 9
        elif kind is bytes:
            nbytes += 5 + len(one)
        elif kind is tuple or kind is list or kind is dict:
            nbytes = nbytes + (1 if len(one) < 16 else 5)
            entries = entries + len(one)
            left += one
            if kind is dict:
                left += one.values()
        elif is_dataclass(one):
            nbytes += 3
            for name in one.__dataclass_fields__:
                # a field for floats may hold an integer, which is sent as a float
                field = getattr(one, name)
                nbytes += 1 + len(name)
                left.append(0.0 if type(field) is int else field)
        elif isinstance(one, Enum):
            left.append(one.value)
        else:
            nbytes += 9
    return Size(nbytes, entries)
