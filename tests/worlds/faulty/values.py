"""Wrong and invented values of any type that a message can have. All are well-formed, so the wire would carry them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, dataclass, fields, is_dataclass, replace
from enum import Enum
from functools import cache
from types import NoneType, UnionType
from typing import Any, get_args, get_origin, get_type_hints

import numpy as np

from actors.steps.shared.shard_jobs import Tensors
from tests.worlds.faulty.bugs import Mode
from tests.worlds.field_subjects import classes_in

FACTOR = 1000
NEAR_FACTOR = 3.0
LARGEST_INTEGER = 2**63 - 1

Change = Callable[[Any, Any], Any]
"""(Value, its type) -> the value that is sent."""


class Garbage(tuple[Any, ...]):
    """Tensors that are wrong. A model whose tensors only stand for real ones knows them by this class."""


def garbage(tensors: Tensors) -> Garbage:
    """Return finite tensors of the same shapes, with other values."""
    wrong = []
    for tensor in tensors:
        if isinstance(tensor, np.ndarray) and tensor.dtype.kind == "f":
            wrong.append((1 - NEAR_FACTOR * tensor).astype(tensor.dtype))
        elif isinstance(tensor, np.ndarray) and tensor.dtype == np.uint8:
            wrong.append(~tensor)
        else:  # token ids
            wrong.append(tensor)
    return Garbage(wrong)


def _types_of(kind: type) -> dict[str, Any]:
    annotations = get_type_hints(kind)
    return {field.name: annotations[field.name] for field in fields(kind)}


types_of: Callable[[type], dict[str, Any]] = cache(_types_of)
"""Returns field name -> its type."""


def _required(annotation: Any) -> Any:
    """Return `X` for `X | None`."""
    return get_args(annotation)[0] if isinstance(annotation, UnionType) else annotation


def _is_sequence(annotation: Any) -> bool:
    return get_origin(annotation) is tuple and get_args(annotation)[-1] is Ellipsis


@dataclass(frozen=True)
class Values:
    """Makes values that fit the moment.

    Args:
        known: field name -> what a true message would have in a field of that name.
        victims: the other members, in the order in which they are blamed.
        sign: returns a part of a message with the sender's signature, if the sender is the one who signs it.
    """

    known: Mapping[str, Any]
    victims: Sequence[str]
    sign: Callable[[Any], Any]

    def invented(self, annotation: Any, name: str = "") -> Any:
        """Return a value for a field of this type and name. Where it can name a member, it names a victim."""
        annotation = _required(annotation)
        origin = get_origin(annotation)
        arguments = get_args(annotation)
        if isinstance(self.known.get(name), origin or annotation):
            return self.known[name]
        if is_dataclass(annotation) and isinstance(annotation, type):
            return self._invented_instance(annotation)
        if origin is dict:
            return {self.invented(arguments[0]): self.invented(arguments[1])}
        if origin is tuple:
            return tuple(self.invented(argument) for argument in arguments if argument is not Ellipsis)
        if issubclass(annotation, Enum):
            return next(iter(annotation))
        if annotation is str:  # a message with `peer` and `others` names two members
            return self.victims[(name != "peer") % len(self.victims)]
        return {bool: False, int: 1, float: 1.0, bytes: bytes(range(32))}[annotation]

    def _invented_instance(self, kind: type) -> Any:
        given = {}
        for field in fields(kind):
            if field.default is MISSING and field.default_factory is MISSING:
                given[field.name] = self.invented(types_of(kind)[field.name], field.name)
        return self.sign(kind(**given))

    def wrong(self, mode: Mode, value: Any, annotation: Any) -> Any:
        """Return a value that is falsified, inflated or flipped. An empty one is invented first."""
        annotation = _required(annotation)
        arguments = get_args(annotation)
        if mode is Mode.FLIP and annotation == tuple[str, ...]:
            return tuple(peer for peer in self.victims if peer not in value)
        if value is None or (arguments and not value):
            value = self.invented(annotation)
            if mode is Mode.FALSIFY:
                return value
        if is_dataclass(value) and not isinstance(value, type):
            name, inner = next(iter(types_of(annotation).items()))
            return replace(value, **{name: self.wrong(mode, getattr(value, name), inner)})
        if isinstance(value, dict):
            return {key: self.wrong(mode, entry, arguments[1]) for key, entry in value.items()}
        if _is_sequence(annotation) and mode is Mode.FALSIFY:
            return (*value, self.wrong(mode, value[-1], arguments[0]))
        if _is_sequence(annotation):
            return tuple(self.wrong(mode, entry, arguments[0]) for entry in value)
        if isinstance(value, tuple):
            return tuple(self.wrong(mode, entry, inner) for entry, inner in zip(value, arguments, strict=True))
        return self._wrong_scalar(mode, value, annotation)

    def _wrong_scalar(self, mode: Mode, value: Any, annotation: Any) -> Any:
        if annotation is bool:
            return not value
        if annotation is float:
            return (value or 1.0) * {Mode.FALSIFY: NEAR_FACTOR, Mode.INFLATE: FACTOR, Mode.FLIP: -1}[mode]
        if annotation is int:
            return min(LARGEST_INTEGER, max(1, value) * FACTOR if mode is Mode.INFLATE else value + 1)
        if isinstance(value, Enum):
            members = list(annotation)
            return members[members.index(value) - 1]
        if annotation is bytes:
            return bytes([value[0] ^ 1, *value[1:]]) if value else self.invented(bytes)
        if value in self.victims or value == self.known["author"]:
            return next((peer for peer in self.victims if peer != value), value)
        return value[:-1] + ("1" if value.endswith("0") else "0")

    def changed(self, value: Any, annotation: Any, path: Sequence[str], change: Change, *, invents: bool) -> Any:
        """Return a value in which the field at a path is changed, wherever it occurs.

        invents: whether a missing part that would contain the field is invented.
        """
        if not path:
            return change(value, annotation)
        if not any(path[0] in types_of(kind) for kind in classes_in(annotation)):
            return value
        annotation = _required(annotation)
        arguments = get_args(annotation)
        if value is None or (arguments and not value):
            if not invents:
                return value
            value = self.invented(annotation)

        def inside(entry: Any, inner: Any, rest: Sequence[str] = path) -> Any:
            return self.changed(entry, inner, rest, change, invents=invents)

        if isinstance(value, dict):
            return {key: inside(entry, arguments[1]) for key, entry in value.items()}
        if _is_sequence(annotation):
            return tuple(inside(entry, arguments[0]) for entry in value)
        if isinstance(value, tuple):
            return tuple(inside(entry, inner) for entry, inner in zip(value, arguments, strict=True))
        name = path[0]
        whole = replace(value, **{name: inside(getattr(value, name), types_of(annotation)[name], path[1:])})
        return whole if name == "signature" else self.sign(whole)


def empty(value: Any, annotation: Any) -> Any:
    """Return what a field has if its sender has forgotten to fill it."""
    if NoneType in get_args(annotation):
        return None
    if is_dataclass(value) and not isinstance(value, type):
        return replace(
            value, **{name: empty(getattr(value, name), kind) for name, kind in types_of(annotation).items()}
        )
    if isinstance(value, Enum):
        return next(iter(annotation))
    if get_origin(annotation) is tuple and not _is_sequence(annotation):
        return tuple(empty(entry, inner) for entry, inner in zip(value, get_args(annotation), strict=True))
    return (get_origin(annotation) or annotation)()
