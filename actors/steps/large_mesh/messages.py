"""Envelopes for messages that others pass on. These can read, delay or drop them, but not change or repeat them."""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.consensus.schema import Message

Serial = tuple[int, int, int]
"""Generation and restart count of a process, and the number of an envelope among those that it has made."""


@dataclass(frozen=True)
class Relayed(Message):
    """Messages for one participant, on a path that their author has chosen."""

    after_end = is_direct = True

    author: str
    serial: Serial
    slot: int
    """The newest decision that the author knows."""
    path: tuple[bytes, ...]
    """Tags of the forwarders, and last that of the receiver."""
    contents: tuple[bytes, ...]
    """Encoded messages."""
    repeats: bool
    """The author tries other paths until it gets `Arrived`."""
    attempt: int
    """Paths that have failed before this one."""
    detour: bool
    """The author's usual path has failed: all that is for it should come back on this one."""
    signature: bytes = b""


@dataclass(frozen=True)
class Spread(Message):
    """Messages for many members, on their way down the tree. A forwarder gives each child what is for its range."""

    after_end = is_direct = True

    author: str
    serial: Serial
    slot: int
    common: tuple[bytes, ...]
    """Encoded messages for all."""
    count: int
    """The number of the author's items."""
    signature: bytes
    """The signature of the fields above, and of the root of a hash tree over all items."""
    first: int
    """Place of `items` among all."""
    items: tuple[tuple[bytes, bytes], ...]
    """Tag of a receiver, and an encoded message for it; ordered by tag."""
    proof: bytes
    """Hashes that lead from these items to the root."""
    level: int
    """The level of the receiver in the tree: 0 for a voter that spreads it for another member."""
    low: bytes
    high: bytes
    """The receiver passes it on to the tags from `low` up to this one; both are empty if it is the last."""


@dataclass(frozen=True)
class Arrived(Message):
    """To the author of `Relayed` envelopes: those with these numbers need not be repeated."""

    after_end = True

    numbers: tuple[int, ...]
