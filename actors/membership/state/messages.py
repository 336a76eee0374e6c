"""Messages between membership cores, and their encoding.

A message is a msgpack array that begins with the number of its type. Messages may be lost, repeated and reordered.
`updates` are signed statements, possibly of third members; all other fields speak for the peer that the link has
authenticated.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any, get_args

import msgpack

from actors.membership.state.statements import MAX_STATEMENT_BYTES, RefusedError, unpack_list

MAX_MESSAGE_BYTES = 512 << 10
"""Enough for a digest of all members."""
MAX_UPDATES = 64
"""Statements in a message; see also `MAX_BATCH_STATEMENTS`."""
MAX_BATCH_BYTES = 48 << 10
"""Bytes of statements in one MissingStatements message."""
MAX_BATCH_STATEMENTS = 512
DIGEST_ENTRY_BYTES = 17
"""8 bytes of the peer id, 8 of the incarnation, and a flag byte: whether the member is dead or has left."""
_MAX_INT = 1 << 64


@dataclass(slots=True)
class Ping:
    """Answered by an Ack with the same number."""

    seq: int
    view_hash: int
    """The sender's view hash."""
    updates: tuple[bytes, ...] = ()
    """Piggybacked gossip, or the failure statement about the receiver, for it to refute."""


@dataclass(slots=True)
class Ack:
    """Answers a Ping, directly or through the member that a PingRequest asked to ping."""

    seq: int
    view_hash: int
    updates: tuple[bytes, ...] = ()


@dataclass(slots=True)
class PingRequest:
    """Asks the receiver to ping a third member."""

    seq: int
    target: str
    updates: tuple[bytes, ...] = ()


@dataclass(slots=True)
class Nack:
    """The target of a PingRequest did not answer. Shows the requester that its own links work (Lifeguard)."""

    seq: int
    refused: bool
    """The target's machine refused the connection."""


@dataclass(slots=True)
class Gossip:
    """Spreads statements in a message of their own, not piggybacked on a probe."""

    updates: tuple[bytes, ...]


@dataclass(slots=True)
class Sync:
    """Begins a push-pull. Answered by a Digest if the view hashes differ, otherwise by a Sync."""

    view_hash: int
    is_reply: bool
    updates: tuple[bytes, ...] = ()


@dataclass(slots=True)
class Digest:
    """All members that the sender knows. Answered by MissingStatements and a RecordRequest."""

    view_hash: int
    entries: bytes


@dataclass(slots=True)
class RecordRequest:
    """Asks for the statements about some members: the first 8 bytes of each identity."""

    ids: bytes


@dataclass(slots=True)
class MissingStatements:
    """Statements that the receiver lacks."""

    updates: tuple[bytes, ...]


Message = Ping | Ack | PingRequest | Nack | Gossip | Sync | Digest | RecordRequest | MissingStatements
_KINDS: tuple[type[Any], ...] = get_args(Message)
_NUMBERS: dict[type[Any], int] = {kind: number for number, kind in enumerate(_KINDS)}
_WIRE_TYPES: dict[object, type] = {"int": int, "bool": bool, "bytes": bytes, "str": bytes, "tuple[bytes, ...]": list}
_FIELDS = {kind: [(field.name, _WIRE_TYPES[field.type]) for field in fields(kind)] for kind in _KINDS}


def encode(message: Message) -> bytes:
    """Return the bytes of a message."""
    values: list[object] = [_NUMBERS[type(message)]]
    for name, kind in _FIELDS[type(message)]:
        value = getattr(message, name)
        if name == "target":
            value = bytes.fromhex(value)
        values.append(list(value) if kind is list else value)
    data: bytes = msgpack.packb(values)
    return data


def decode(data: bytes) -> Message:
    """Parse a message from a peer, or raise RefusedError. A length that the bytes only claim allocates no memory."""
    if len(data) > MAX_MESSAGE_BYTES:
        raise RefusedError("oversized", f"a message of {len(data)} bytes, at most {MAX_MESSAGE_BYTES}")
    values = unpack_list(data)
    if not values or type(values[0]) is not int or not 0 <= values[0] < len(_KINDS):
        raise RefusedError("malformed", "unknown message type")
    kind = _KINDS[values[0]]
    expected = _FIELDS[kind]
    if len(values) != len(expected) + 1:
        raise RefusedError("malformed", f"{kind.__name__} has {len(expected)} fields")
    arguments = [
        _field(kind.__name__, name, wire_type, value)
        for (name, wire_type), value in zip(expected, values[1:], strict=True)
    ]
    message: Message = kind(*arguments)
    return message


def _field(kind: str, name: str, wire_type: type, value: object) -> object:
    """Check one field of a received message of the class `kind`, and return its value for the dataclass."""
    if type(value) is not wire_type:
        raise RefusedError("malformed", f"{kind}.{name} is not of type {wire_type.__name__}")
    if isinstance(value, list):
        return _updates(kind, value)
    if isinstance(value, int) and not 0 <= value < _MAX_INT:
        raise RefusedError("malformed", f"{kind}.{name} is out of range")
    if name == "target":
        assert isinstance(value, bytes)
        if len(value) != 32:
            raise RefusedError("malformed", f"{kind}.target is not an identity")
        return value.hex()
    item_bytes = DIGEST_ENTRY_BYTES if name == "entries" else 8  # `ids` has 8 bytes for each member
    if isinstance(value, bytes) and len(value) % item_bytes:
        raise RefusedError("malformed", f"{kind}.{name} is truncated")
    return value


def _updates(kind: str, value: list[Any]) -> tuple[bytes, ...]:
    limit = MAX_BATCH_STATEMENTS if kind == MissingStatements.__name__ else MAX_UPDATES
    if len(value) > limit:
        raise RefusedError("oversized", f"{kind} with {len(value)} statements, at most {limit}")
    for item in value:
        if type(item) is not bytes:
            raise RefusedError("malformed", f"a statement in {kind} is not a byte string")
        if len(item) > MAX_STATEMENT_BYTES:
            raise RefusedError("oversized", f"a statement of {len(item)} bytes in {kind}")
    return tuple(value)
