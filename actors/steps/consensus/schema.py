"""The bases of all messages of the step protocol, and the digest and the size of their values.

A message class derives from the base that says what it is about, and sets class variables where it differs from others.
`actors.steps.dispatcher` admits messages by these declarations; `actors.messaging.registry` puts them on the wire.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, fields, is_dataclass
from enum import Enum
from typing import Any, ClassVar

import msgpack

ADDED = {"omit_default": True}
"""Metadata of a field that a stored record has gained after a release. At its default it is left out of files and
digests, so what that release has stored and signed stays valid. Messages that are only sent do not need it."""


class Channel(Enum):
    """How a message travels."""

    CONTROL = "control"
    """A message without tensors, which never waits behind them."""
    BOUNDARY = "boundary"
    """A message with an activation or its gradient."""
    AVERAGING = "averaging"
    """A message with a slice of a gradient."""
    CATCH_UP = "catch-up"
    """A message with a part of a state for a replica that is behind. It gives way to all other messages."""

    @property
    def tensors(self) -> int:
        """Smallest number of tensors that travel with each message."""
        return 0 if self is Channel.CONTROL else 1

    @property
    def max_tensors(self) -> int:
        """Largest number: a compressed activation has up to four tensors, then come labels and counted tokens."""
        return 6 if self is Channel.BOUNDARY else self.tensors


class Message:
    """A message that is handled whenever it comes, until the run has ended."""

    channel: ClassVar[Channel] = Channel.CONTROL
    after_end: ClassVar[bool] = False
    """Whether it is handled after the closing decision, too."""
    members_only: ClassVar[bool] = False
    """Whether it is ignored if its sender is no member of the committed view."""
    is_direct: ClassVar[bool] = False
    """Whether it takes a link to its receiver in a large mesh, too; see `large_mesh/`. Tensors always do."""


class AskingMessage(Message):
    """A request to all participants. A sender that does not know the newest decision gets it."""

    slot: int
    """The newest decision that the sender knows."""


class SlotMessage(Message):
    """A message about one slot. If the slot is decided, it is ignored; if it is a later one, it is kept until then."""

    slot: int
    """The slot that is to be decided."""
    is_answer: ClassVar[bool] = False
    """Whether it answers the slot's leader. The sender of any other message about a decided slot gets the decision."""
    after_update: ClassVar[bool] = False
    """Whether it is kept until a decided update is in the shards, and their parameters are hashed."""
    from_leader: ClassVar[bool] = False
    """Whether only a slot's leader sends it. For a later slot, the leader is asked for the decisions until then."""


class StepMessage(Message):
    """A message about the work of one step, from a member. About an earlier step it is ignored; about a later one it is
    kept until then."""

    step_id: int
    needs_parameters: ClassVar[bool] = False
    """Whether it is kept until the shards hold the step's parameters."""


# Digests of a message's values, for signatures.


EXACT = 1 << 53
"""Floats below it that have no fraction are encoded as integers: a field for floats may hold either."""


_FIELDS: dict[type[Any], tuple[tuple[str, ...], dict[str, Any]]] = {}
"""Dataclass -> names of its first fields, and defaults of `ADDED` ones: `fields` takes longer than all the rest."""


def digest(value: object) -> bytes:
    """Return 32 bytes that stand for a value. Equal values have the same digest, also after they were sent."""
    return digest_of(canonical(value))


def canonical(value: object) -> bytes:
    """Return the bytes that `digest` hashes."""
    data: bytes = msgpack.packb(_plain(value))
    return data


def canonical_tuple(items: Sequence[bytes]) -> bytes:
    """Return `canonical` of a tuple from that of its items, which callers can keep."""
    header: bytes = msgpack.Packer().pack_array_header(len(items))
    return header + b"".join(items)


def digest_of(data: bytes) -> bytes:
    """Return the digest of what `canonical` has returned."""
    return hashlib.blake2b(data, digest_size=32).digest()


def _plain(value: Any) -> Any:
    kind = type(value)
    if kind is str or kind is int or kind is bytes or kind is bool or value is None:
        return value
    if kind is tuple or kind is list:
        return [item if type(item) is int else _plain(item) for item in value]  # a call for each index would count
    if kind is dict:
        return [(_plain(key), _plain(value[key])) for key in sorted(value)]
    if isinstance(value, float):
        return int(value) if abs(value) < EXACT and value.is_integer() else float(value)
    if kind in _FIELDS or is_dataclass(value):
        names, defaults = _fields(kind)
        added = [(name, _plain(one)) for name, default in defaults.items() if (one := getattr(value, name)) != default]
        return [_plain(getattr(value, name)) for name in names] + added
    return value


def _fields(kind: type[Any]) -> tuple[tuple[str, ...], dict[str, Any]]:
    if kind not in _FIELDS:
        defaults = {field.name: field.default for field in fields(kind) if field.metadata.get("omit_default")}
        _FIELDS[kind] = tuple(field.name for field in fields(kind) if field.name not in defaults), defaults
    return _FIELDS[kind]


# How much of a message's room a value takes, without encoding it.
#
# A step therefore has at most about 9,300 microbatches with 1 stage, 6,500 with 4, and 2,900 with 16. With 8 stages and
# 2,048 microbatches, a run has room for about 1,380 members, or 1,080 with Byzantine voters. With local steps, these
# are about 1,060 and 850.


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
