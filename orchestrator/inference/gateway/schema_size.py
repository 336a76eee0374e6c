"""Counts the parts of a JSON schema as llguidance would write them out, without doing that.

The library copies what a reference names wherever it must intersect two schemas, and checks its own limits only
afterwards. A few kilobytes of definitions that each use the next one twice would take gigabytes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from orchestrator.inference.gateway.argument_types import referred

_ANNOTATIONS = frozenset(
    ("title", "description", "default", "examples", "deprecated", "discriminator", "$comment", "$schema", "$id")
)
_DEFINITIONS = ("$defs", "definitions")
_COMBINED = frozenset(("$ref", "allOf", "anyOf", "oneOf"))


def written_size(schema: Mapping[str, Any]) -> int:
    """Return an upper bound for the number of objects in a schema whose intersected references are written out."""
    names = {f"#{one['$anchor']}": one for one in _objects(schema) if "$anchor" in one}
    names |= {str(one["$id"]): one for one in _objects(schema) if "$id" in one}
    known: dict[tuple[int, bool], int] = {}

    def size(part: object, is_copied: bool) -> int:
        if not isinstance(part, Mapping):
            return sum(size(one, is_copied) for one in part) if isinstance(part, list) else 0
        key = (id(part), is_copied)
        if key not in known:
            known[key] = 1  # where a schema refers to itself
            copies = is_copied or _is_intersection(part)
            total = 1 + sum(size(one, copies and name not in _DEFINITIONS) for name, one in part.items())
            if copies and isinstance(reference := part.get("$ref"), str):
                base, mark, pointer = reference.partition("#")
                total += size(names.get(reference) or referred(names.get(base, schema), mark + pointer), True)
            known[key] = total
        return known[key]

    return size(schema, False)


def _is_intersection(schema: Mapping[str, Any]) -> bool:
    keys = schema.keys() - _ANNOTATIONS - set(_DEFINITIONS)
    has_several = isinstance(schema.get("allOf"), list) and len(schema["allOf"]) > 1
    return has_several or (len(keys) > 1 and not _COMBINED.isdisjoint(keys))


def _objects(part: object) -> list[Mapping[str, Any]]:
    if isinstance(part, Mapping):
        return [part, *_objects(list(part.values()))]
    return [found for one in part for found in _objects(one)] if isinstance(part, list) else []
