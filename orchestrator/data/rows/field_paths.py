"""Looks up `data.field` in a row. It may name a field, a nested field (`a.b`), or a question and answer (`a,b`)."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from orchestrator.data.rows.printed_values import parsed

MISSING = object()
_SEARCHED_LEVELS = 4


def matching_names(names: Collection[Any], field: str) -> list[str]:
    """Return `field` if it is among the names; else those that differ from it only in letter case or spaces."""
    if not field:
        return []
    wanted = field.strip().casefold()
    return [field] if field in names else [name for name in names if str(name).strip().casefold() == wanted]


def roots_of(names: Collection[Any], field: str) -> list[str]:
    """Return the fields of a row with which the one or two paths of `field` begin; none unless it has them all."""
    paths = field.split(",", 1)
    matches = [matching_names(names, path) or matching_names(names, path.partition(".")[0]) for path in paths]
    return [candidates[0] for candidates in matches] if all(matches) else []


def value_at(value: Any, path: str) -> Any:
    """Return what a path names in a row, or MISSING. A number names an entry of a list. Inside a null, all is null."""
    value = parsed(value)
    (first, _, rest) = path.partition(".")
    if isinstance(value, list):
        value = {str(number): item for number, item in enumerate(value)} or None
    if not isinstance(value, Mapping):
        return None if value is None or value == "" else MISSING
    if names := matching_names(value, path):
        return value[names[0]]
    return value_at(value[names[0]], rest) if (names := matching_names(value, first)) else MISSING


def paths_to(row: object, wanted: Collection[str], before: str = "") -> Iterator[str]:
    """Yield the paths of the fields inside other fields that have one of the `wanted` names."""
    if not isinstance(row, Mapping) or before.count(".") >= _SEARCHED_LEVELS:
        return
    for name, value in row.items():
        if before and name in wanted and isinstance(value, str | list):
            yield f"{before}{name}"
        yield from paths_to(value, wanted, f"{before}{name}.")
