"""The registry of message classes, which encodes messages for the wire and decodes those of peers.

A message is a frozen dataclass that is registered under a name, its *kind*. It travels as a msgpack map of kind and
body. Peers are not trusted, so each field is checked against its annotation (`fields.py`), and nothing is unpickled or
evaluated. `frame.py` adds the tensors.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass, is_dataclass
from typing import Any, TypeVar

import msgpack

from actors.transport.wire.errors import WireError
from actors.transport.wire.fields import MAX_ENTRIES, MAX_TEXT, Budget, Converter, converter_for
from actors.unpacking import unpack_untrusted

MAX_HEADER = 1 << 20
"""Maximum bytes of an encoded message without its tensors."""

Message = TypeVar("Message")


class Lane(enum.Enum):
    """One of the two connections of a link. Control messages never wait behind bulk messages."""

    CONTROL = 0
    BULK = 1


class TrafficClass(enum.Enum):
    """Purpose under which bytes are counted."""

    BOUNDARY = "boundary"
    """Activations and their gradients between stages."""
    AVERAGING = "averaging"
    """Gradient slices between replicas of a stage."""
    BACKGROUND = "background"
    """States for joiners, and copies of checkpoints. They are part of no step."""
    CONTROL = "control"
    """Everything else."""


@dataclass(frozen=True)
class MessageKind:
    """Properties of all messages of one kind."""

    kind: str
    cls: type[Any]
    lane: Lane
    traffic: TrafficClass
    tensors: int
    """Number of tensors in each message, or the smallest one."""
    max_tensors: int
    background: bool
    """Whether the message is sent only while no ordinary message waits in its lane, so later ones may overtake it. For
    about a second it also yields to ordinary messages for other peers."""
    converter: Converter


class MessageRegistry:
    """The messages of a run, by kind and by class."""

    def __init__(self) -> None:
        self._by_kind: dict[str, MessageKind] = {}
        self._by_cls: dict[type[Any], MessageKind] = {}

    def message(
        self,
        *,
        kind: str,
        lane: Lane = Lane.CONTROL,
        traffic: TrafficClass = TrafficClass.CONTROL,
        tensors: int = 0,
        max_tensors: int = 0,
        background: bool = False,
    ) -> Callable[[type[Message]], type[Message]]:
        """Class decorator that registers a frozen dataclass. Raises TypeError if it cannot be a message."""

        def register(cls: type[Message]) -> type[Message]:
            if kind in self._by_kind or cls in self._by_cls:
                raise TypeError(f"{kind!r} or {cls.__name__} is registered already")
            if not is_dataclass(cls):
                raise TypeError(f"{cls.__name__} is not a dataclass")
            if background and lane is not Lane.BULK:
                raise TypeError(f"{cls.__name__} is background, but only the bulk lane has background messages")
            most = max(tensors, max_tensors)
            self._add(MessageKind(kind, cls, lane, traffic, tensors, most, background, converter_for(cls)))
            return cls

        return register

    def _add(self, entry: MessageKind) -> None:
        self._by_kind[entry.kind] = entry
        self._by_cls[entry.cls] = entry

    def merged(self, other: MessageRegistry) -> MessageRegistry:
        """Return a registry with the kinds of both. Raises TypeError if they share a kind."""
        if shared := self._by_kind.keys() & other._by_kind.keys():
            raise TypeError(f"kinds in both registries: {sorted(shared)}")
        both = MessageRegistry()
        for entry in (*self._by_kind.values(), *other._by_kind.values()):
            both._add(entry)
        return both

    def kind_of(self, message: object) -> MessageKind:
        """Return the kind of a message. Raises WireError("unknown-kind")."""
        entry = self._by_cls.get(type(message))
        if entry is None:
            raise WireError("unknown-kind", f"{type(message).__name__} is not registered")
        return entry

    def encode(self, message: object) -> bytes:
        """Encode a message without tensors. Raises WireError if a field does not fit its annotation."""
        return pack(self.to_plain(message))

    def decode(self, data: bytes) -> object:
        """Decode bytes from `encode`. Raises WireError for anything else."""
        plain = unpack(data)
        if plain.keys() != {"kind", "body"}:
            raise WireError("bad-header", "a message must be a map of kind and body")
        return self.from_plain(plain)[1]

    def to_plain(self, message: object) -> dict[str, Any]:
        """Return a checked message as plain values, {kind, body}."""
        entry = self.kind_of(message)
        try:
            return {"kind": entry.kind, "body": entry.converter.pack(message, Budget())}
        except WireError as error:
            raise WireError(error.reason, f"{entry.kind}.{error.detail}") from None

    def from_plain(self, plain: dict[Any, Any]) -> tuple[MessageKind, object]:
        """Return kind and message of plain values from a peer. Raises WireError."""
        kind = plain.get("kind")
        entry = self._by_kind.get(kind) if isinstance(kind, str) else None
        if entry is None:
            raise WireError("unknown-kind", f"unknown message kind {str(kind)[:40]!r}")
        try:
            return entry, entry.converter.unpack(plain.get("body"), Budget())
        except WireError as error:
            raise WireError(error.reason, f"{entry.kind}.{error.detail}") from None


def pack(plain: dict[str, Any]) -> bytes:
    """Encode with msgpack. Raises WireError("oversized-header") above MAX_HEADER."""
    try:
        data: bytes = msgpack.packb(plain, use_bin_type=True)
    except (UnicodeEncodeError, ValueError, TypeError) as error:
        raise WireError("bad-field", str(error)) from None
    if len(data) > MAX_HEADER:
        raise WireError("oversized-header", f"a header of {len(data)} bytes, at most {MAX_HEADER}")
    return data


def unpack(data: bytes | bytearray | memoryview) -> dict[Any, Any]:
    """Decode a map from msgpack, with a limit on every length. Raises WireError."""
    size = len(data)
    if size > MAX_HEADER:
        raise WireError("oversized-header", f"a header of {size} bytes, at most {MAX_HEADER}")
    try:
        plain = unpack_untrusted(
            data,
            raw=False,
            strict_map_key=False,
            max_str_len=min(size, 4 * MAX_TEXT),
            max_bin_len=size,
            max_array_len=min(size, MAX_ENTRIES),
            max_map_len=min(size, MAX_ENTRIES),
            max_ext_len=0,
        )
    except (ValueError, TypeError, RecursionError, msgpack.exceptions.UnpackException) as error:
        raise WireError("bad-msgpack", f"{type(error).__name__}: {str(error)[:100]}") from None
    if not isinstance(plain, dict):
        raise WireError("bad-header", f"a header must be a map, not {type(plain).__name__}")
    return plain
