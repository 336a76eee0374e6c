"""Gives a value that a model has written between tags the type that its schema allows.

Between tags, only the schema tells the text "12" from the number. This is no validator: it looks at a value's own type,
and leaves its range and its members to the client. It never fetches a reference, and visits each schema once.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote

from pydantic_core import SchemaError, SchemaValidator, core_schema

from orchestrator.inference.gateway.literals import read_literal

_TYPES = {str: "string", bool: "boolean", int: "integer", float: "number", list: "array", dict: "object"}
_OF_STRINGS = frozenset(("pattern", "minLength", "maxLength"))
_UNTYPED = object()
"""A value that only a schema without a type allows."""


def typed(name: str, text: str, schema: Mapping[str, Any]) -> Any:
    """Return the value of an argument. `schema` is that of all arguments. Raises ValueError if no type fits."""
    readings: list[Any] = [text]
    with contextlib.suppress(ValueError):
        value = read_literal(text)
        is_first = value is None or _Check(schema, is_exact=False).allows(schema, {name: _UNTYPED})
        readings.insert(0 if is_first else 1, value)
    for is_exact in (True, False):
        for value in readings:
            if _Check(schema, is_exact=is_exact).allows(schema, {name: value}):
                return value
    raise ValueError(f"the schema of {name} allows no type that its text could have")


class _Check:
    """Checks one argument. With `is_exact`, the values of an `enum` and the pattern of a string count, too."""

    def __init__(self, root: Mapping[str, Any], *, is_exact: bool) -> None:
        self._root = root
        self._is_exact = is_exact
        self._known: dict[tuple[int, bool], bool] = {}

    def allows(self, schema: object, value: Any, *, is_argument: bool = False) -> bool:
        """Whether the schema allows the argument, or the object that has it as its only member."""
        if not isinstance(schema, Mapping):
            return schema is not False or not is_argument
        key = (id(schema), is_argument)
        if key not in self._known:
            self._known[key] = False  # a schema that refers to itself allows nothing by that
            fits = self._fits(schema, value) if is_argument else self._member_fits(schema, value)
            is_nullable = value is None and schema.get("nullable") is True
            self._known[key] = is_nullable or (fits and self._parts_allow(schema, value, is_argument))
        return self._known[key]

    def _parts_allow(self, schema: Mapping[str, Any], value: Any, is_argument: bool) -> bool:
        every = [*_listed(schema.get("allOf")), referred(self._root, schema.get("$ref"))]
        groups = [[one] for one in every] + [_listed(schema.get(name)) for name in ("anyOf", "oneOf")]
        if not is_argument:  # an alternative that does not have the argument says nothing about it
            groups = [[one for one in group if self._lists(one, value)] or group for group in groups]
        return all(any(self.allows(one, value, is_argument=is_argument) for one in group) for group in groups if group)

    def _lists(self, schema: object, arguments: Mapping[str, Any]) -> bool:
        schema = referred(self._root, schema.get("$ref")) or schema if isinstance(schema, Mapping) else schema
        return isinstance(schema, Mapping) and not arguments.keys().isdisjoint(_mapped(schema.get("properties")))

    def _member_fits(self, schema: Mapping[str, Any], arguments: Mapping[str, Any]) -> bool:
        ((name, value),) = arguments.items()
        own = [one for pattern, one in _mapped(schema.get("patternProperties")).items() if _matches(pattern, name)]
        own += [one for key, one in _mapped(schema.get("properties")).items() if key == name]
        own = own or [_mapped(schema.get("additionalProperties"))]
        return all(self.allows(one, value, is_argument=True) for one in own)

    def _fits(self, schema: Mapping[str, Any], value: Any) -> bool:
        named = [one for one in _listed(schema.get("type")) if one in ("null", *_TYPES.values())]
        if named and _types_of(value).isdisjoint(named):
            return False
        if value is _UNTYPED and not _OF_STRINGS.isdisjoint(schema):
            return False
        if listed := [schema["const"]] if "const" in schema else _listed(schema.get("enum")):
            alike = [one for one in listed if _types_of(one) & _types_of(value)]
            return value in alike if self._is_exact else bool(alike)
        pattern = schema.get("pattern")
        return not (self._is_exact and isinstance(value, str) and isinstance(pattern, str)) or _matches(pattern, value)


def referred(root: Mapping[str, Any], reference: object) -> object:
    """Return the part of a schema that a JSON pointer names, or None."""
    if not (isinstance(reference, str) and (reference == "#" or reference.startswith("#/"))):
        return None
    found: Any = root
    try:
        for part in unquote(reference).split("/")[1:]:
            found = found[int(part) if isinstance(found, list) else part.replace("~1", "/").replace("~0", "~")]
    except LookupError, TypeError, ValueError:
        return None
    return found


def _types_of(value: object) -> set[str]:
    if value is None or value is _UNTYPED:
        return {"null"} if value is None else set()
    is_whole = type(value) is int or (isinstance(value, float) and value.is_integer())
    return {"integer", "number"} if is_whole else {_TYPES[type(value)]}


def _matches(pattern: str, text: str) -> bool:
    """The pattern is a client's, so it goes to pydantic's engine, which takes linear time."""
    try:
        return SchemaValidator(core_schema.str_schema(pattern=pattern)).isinstance_python(text)
    except SchemaError:
        return False


def _listed(value: object) -> list[Any]:
    return value if isinstance(value, list) else [] if value is None else [value]


def _mapped(value: object) -> Mapping[str, Any]:
    return value if isinstance(value, Mapping) else {}
