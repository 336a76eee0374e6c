"""Refuses `${...}` references that multiply, before any of them is replaced."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from orchestrator.config.run_config import ConfigError

MAX_REPLACEMENTS = 2000
MAX_CHARACTERS = 8 << 20
MAX_DEPTH = 20
_OPENING = re.compile(r"(?<!\\)(?:\\\\)*\$\{(?=([^}]{0,300}))")
_NAME = re.compile(r"[\w-]+")
Path = tuple[str, ...]


def check_references(nested: Mapping[str, Any]) -> None:
    """Raise ConfigError if replacing the references in these nested settings could pass a limit.

    This follows each reference as omegaconf would, but only counts. A reference that is put together from others may
    name any setting, and counts as naming all.
    """
    values: dict[Path, Any] = {}
    by_name: defaultdict[str, list[Path]] = defaultdict(list)
    replacements = characters = 0

    def collect(path: Path, value: Any) -> None:
        values[path] = value
        by_name[path[-1] if path else ""].append(path)
        for name, inner in _children(value):
            collect((*path, name), inner)

    def targets(written: str) -> list[Path]:
        resolver, _, arguments = written.partition(":")
        if resolver.strip() == "oc.env":
            return []
        key = (arguments or resolver).split(",")[0]
        if "${" in key:
            return [()]
        names = tuple(_NAME.findall(key))
        known = next(
            (names[:end] for end in range(len(names), 0, -1) if isinstance(values.get(names[:end]), str)), names
        )
        return [path for path in by_name[known[-1]] if path[-len(known) :] == known] if known else []

    def follow(path: Path, within: tuple[Path, ...]) -> None:
        nonlocal replacements, characters
        value = values[path]
        characters += len(value) if isinstance(value, str) else 0
        characters += 100 * bool(within)  # an empty entry takes time, too
        for name, _ in _children(value):
            follow((*path, name), within)
        for found in _OPENING.finditer(value) if isinstance(value, str) and path not in within else ():
            replacements += 1
            if replacements > MAX_REPLACEMENTS or len(within) >= MAX_DEPTH:
                raise _too_many((*within, path)[0])
            for target in targets(found[1]):
                follow(target, (*within, path))
        if within and characters > MAX_CHARACTERS:
            raise _too_many(within[0])

    collect((), dict(nested))
    follow((), ())


def _children(value: Any) -> list[tuple[str, Any]]:
    entries = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    return [(str(name), inner) for name, inner in entries]


def _too_many(path: Path) -> ConfigError:
    return ConfigError(
        f"{'.'.join(path[:2])}: the ${{...}} references pass the limit of {MAX_REPLACEMENTS:,} replacements, "
        f"{MAX_DEPTH} levels or {MAX_CHARACTERS >> 20} MiB. Write the values out."
    )
