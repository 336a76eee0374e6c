"""Strict JSON: canonical encoding, limits on size and depth, and typed access to fields.

Manifests, indexes and receipts come from a store or a peer, so they may be damaged or hostile. They are all parsed
here.

A value has exactly one encoding (sorted keys, no spaces, no duplicate keys), so a changed byte is either another value
or an error. Size and depth are checked before parsing.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import Any, TypeVar

JsonObject = dict[str, Any]
One = TypeVar("One")
MAX_DEPTH = 64
_BRACKETS = re.compile(r'"(?:[^"\\]|\\.)*"|[\[\]{}]')
_HEX = re.compile(r"[0-9a-f]+")


class MalformedError(ValueError):
    """The content of a file is invalid. The message is the end of a sentence that names the file."""


class VersionMismatchError(MalformedError):
    """The file has another format version."""

    def __init__(self, found: int, supported: int) -> None:
        super().__init__(f"it has format version {found}, but this version of Tessera reads version {supported}")
        self.found = found
        self.supported = supported


def encode(value: JsonObject) -> bytes:
    """Return the canonical encoding of a JSON object. Raises MalformedError for values that JSON does not support."""
    try:
        text = json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=True, allow_nan=False)
    except (TypeError, ValueError, RecursionError) as error:
        raise MalformedError(f"it has a value that JSON does not support: {error}") from None
    return text.encode()


def decode(data: bytes, limit: int) -> JsonObject:
    """Parse a JSON object in its canonical encoding.

    Raises MalformedError when it is longer than `limit` bytes, nested too deeply, not a JSON object, or not canonical.
    """
    if len(data) > limit:
        raise MalformedError(f"it is longer than {limit} bytes")
    try:
        text = data.decode("ascii")
    except UnicodeDecodeError:
        raise MalformedError("it is not JSON") from None
    depth = 0
    may_be_deep = text.count("[") + text.count("{") > MAX_DEPTH
    if may_be_deep:
        for token in _BRACKETS.finditer(text):  # a string is one token, so brackets in it do not count
            depth += {"[": 1, "{": 1, "]": -1, "}": -1}.get(token[0], 0)
            if depth > MAX_DEPTH:
                raise MalformedError(f"it is nested more than {MAX_DEPTH} levels deep")
    try:
        value = json.loads(text)
    except ValueError, RecursionError:
        raise MalformedError("it is not JSON") from None
    if not isinstance(value, dict):
        raise MalformedError("it is not a JSON object")
    if encode(value) != data:
        raise MalformedError("it is not in canonical encoding")
    return value


class Fields:
    """Reads a JSON object field by field.

    Raises MalformedError for a field that is missing, unknown, out of range or of another type.
    """

    def __init__(self, value: Any, where: str) -> None:
        if not isinstance(value, dict):
            raise MalformedError(f"{where} is not an object")
        self._left = dict(value)
        self._where = where

    def take(self, key: str) -> Any:
        """Return a field of any type."""
        if key not in self._left:
            raise MalformedError(f"{self._where} lacks {key!r}")
        return self._left.pop(key)

    def integer(self, key: str, low: int, high: int) -> int:
        """Return an integer from `low` to `high`."""
        value = self.take(key)
        if type(value) is not int or not low <= value <= high:
            raise MalformedError(f"{self._where}: {key!r} is not an integer from {low} to {high}")
        return value

    def text(self, key: str, limit: int) -> str:
        """Return a string of at most `limit` characters."""
        value = self.take(key)
        if not isinstance(value, str) or len(value) > limit:
            raise MalformedError(f"{self._where}: {key!r} is not a string of at most {limit} characters")
        return value

    def name(self, key: str, pattern: re.Pattern[str]) -> str:
        """Return a string that fully matches a pattern."""
        value = self.text(key, 256)
        if not pattern.fullmatch(value):
            raise MalformedError(f"{self._where}: {key!r} is {value!r}, which is not a valid name")
        return value

    def digest(self, key: str, digits: int) -> str:
        """Return a hexadecimal string of the given length."""
        value = self.text(key, digits)
        if len(value) != digits or not _HEX.fullmatch(value):
            raise MalformedError(f"{self._where}: {key!r} is not a hash")
        return value

    def integers(self, key: str, most: int, high: int) -> tuple[int, ...]:
        """Return a list of at most `most` integers from 0 to `high`."""
        value = self.take(key)
        if not isinstance(value, list) or len(value) > most:
            raise MalformedError(f"{self._where}: {key!r} is not a list of at most {most} items")
        if any(type(item) is not int or not 0 <= item <= high for item in value):
            raise MalformedError(f"{self._where}: {key!r} has items that are not integers from 0 to {high}")
        return tuple(value)

    def items(self, key: str, most: int, read: Callable[[Any, str], One]) -> tuple[One, ...]:
        """Return a list of at most `most` items, each parsed by `read(value, where)`."""
        value = self.take(key)
        if not isinstance(value, list) or len(value) > most:
            raise MalformedError(f"{self._where}: {key!r} is not a list of at most {most} items")
        return tuple(read(item, f"{self._where}, {key}[{i}]") for i, item in enumerate(value))

    def object(self, key: str) -> JsonObject:
        """Return a JSON object without looking into it."""
        value = self.take(key)
        if not isinstance(value, dict):
            raise MalformedError(f"{self._where}: {key!r} is not an object")
        return value

    def done(self) -> None:
        """Check that all fields have been read."""
        if self._left:
            raise MalformedError(f"{self._where} has the unknown field {sorted(self._left)[0]!r}")
