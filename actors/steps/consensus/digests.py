"""Hashes the values of messages, so that they can be signed.

Signer and verifier must get the same bytes from equal values. So a value is first put into a *canonical* encoding:
msgpack, with sorted dictionaries, whole floats as integers, and without `ADDED` fields that have their default.

A dataclass becomes the list of its original fields' values, followed by a pair for each `ADDED` field that is set. So
`Voter("ab", 1, "amy", 0)` is `["ab", 1, "amy", 0]`, and with `since=3` it is `["ab", 1, "amy", 0, ["since", 3]]`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import fields, is_dataclass
from typing import Any

import msgpack

EXACT = 1 << 53
"""Floats below it that have no fraction are encoded as integers: a field for floats may hold either."""


_FIELDS: dict[type[Any], tuple[tuple[str, ...], dict[str, Any]]] = {}
"""Cache: dataclass -> names of its original fields, and defaults of its `ADDED` ones. `fields` is slow."""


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
    """Convert a value to the lists and scalars that its canonical encoding consists of."""
    kind = type(value)
    if kind is str or kind is int or kind is bytes or kind is bool or value is None:
        return value
    if kind is tuple or kind is list:
        # Integers are tested inline, because a call for each index of a long tuple would be slow.
        return [item if type(item) is int else _plain(item) for item in value]
    if kind is dict:
        return [(_plain(key), _plain(value[key])) for key in sorted(value)]
    if isinstance(value, float):
        return int(value) if abs(value) < EXACT and value.is_integer() else float(value)
    if kind in _FIELDS or is_dataclass(value):
        names, defaults = _fields(kind)
        added = [
            (name, _plain(item)) for name, default in defaults.items() if (item := getattr(value, name)) != default
        ]
        return [_plain(getattr(value, name)) for name in names] + added
    return value


def _fields(kind: type[Any]) -> tuple[tuple[str, ...], dict[str, Any]]:
    if kind not in _FIELDS:
        defaults = {field.name: field.default for field in fields(kind) if field.metadata.get("omit_default")}
        _FIELDS[kind] = tuple(field.name for field in fields(kind) if field.name not in defaults), defaults
    return _FIELDS[kind]
