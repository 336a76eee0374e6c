"""Bounds the encoded size of a value from above, without encoding it.

A message has a limit on its bytes, and another on the entries of its collections. `Size` tracks both, and its `weight`
folds them into one number. `room.py` uses that to refuse runs whose messages would not fit.

Within these limits, a step has at most about 9,300 microbatches with 1 stage, 6,500 with 4, and 2,900 with 16. With 8
stages and 2,048 microbatches, a run has room for about 1,380 members, or 1,080 with Byzantine voters. With local steps,
these are about 1,060 and 850.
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
    pending: list[Any] = [value]
    while pending:
        item = pending.pop()
        kind = type(item)
        if kind is str:
            nbytes += 3 + (len(item) if item.isascii() else 4 * len(item))
        elif kind is int:
            if -32 <= item < 128:  # msgpack's fixint
                nbytes += 1
            elif 0 < item < 1 << 16:  # uint16
                nbytes += 3
            else:
                nbytes += 9
        elif kind is float or kind is bool or item is None:
            nbytes += 9
        elif kind is bytes:
            nbytes += 5 + len(item)
        elif kind is tuple or kind is list or kind is dict:
            nbytes = nbytes + (1 if len(item) < 16 else 5)
            entries = entries + len(item)
            pending += item
            if kind is dict:
                pending += item.values()
        elif is_dataclass(item):
            nbytes += 3
            for name in item.__dataclass_fields__:
                # a field for floats may hold an integer, which is sent as a float
                field = getattr(item, name)
                nbytes += 1 + len(name)
                pending.append(0.0 if type(field) is int else field)
        elif isinstance(item, Enum):
            pending.append(item.value)
        else:
            nbytes += 9
    return Size(nbytes, entries)
