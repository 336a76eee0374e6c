"""Refuses a config whose `${...}` references would expand to an enormous size.

A few values that each refer to another one several times grow exponentially, and omegaconf would use up time and memory
on them. So `check_references` estimates the work before any reference is replaced.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from orchestrator.config.run_config import ConfigError

MAX_REPLACEMENTS = 2000
MAX_CHARACTERS = 8 << 20
MAX_DEPTH = 20
# Matches each `${` that no backslash escapes. For `${train.steps}`, group 1 is `train.steps`.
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
        """Return the paths of all values that the reference with this content may name."""
        resolver, _, arguments = written.partition(":")
        if resolver.strip() == "oc.env":
            return []
        key = (arguments or resolver).split(",")[0]
        if "${" in key:
            return [()]  # the root, and so every setting
        names = tuple(_NAME.findall(key))
        # Cut the path at a text, which may itself refer to a mapping. References can be relative, so match by suffix.
        known = next(
            (names[:end] for end in range(len(names), 0, -1) if isinstance(values.get(names[:end]), str)), names
        )
        return [path for path in by_name[known[-1]] if path[-len(known) :] == known] if known else []

    def follow(path: Path, within: tuple[Path, ...]) -> None:
        """Count the cost of expanding the value at `path`. `within` has the values whose references led here."""
        nonlocal replacements, characters
        value = values[path]
        characters += len(value) if isinstance(value, str) else 0
        if within:
            characters += 100  # an empty entry takes time, too
        for name, _ in _children(value):
            follow((*path, name), within)
        is_expanded = isinstance(value, str) and path not in within  # a cycle is not followed again
        references = _OPENING.finditer(value) if is_expanded else ()
        for reference in references:
            replacements += 1
            if replacements > MAX_REPLACEMENTS or len(within) >= MAX_DEPTH:
                raise _too_many((*within, path)[0])
            for target in targets(reference[1]):
                follow(target, (*within, path))
        if within and characters > MAX_CHARACTERS:
            raise _too_many(within[0])

    collect((), dict(nested))
    follow((), ())


def _children(value: Any) -> list[tuple[str, Any]]:
    if isinstance(value, dict):
        return [(str(name), inner) for name, inner in value.items()]
    if isinstance(value, list):
        return [(str(index), inner) for index, inner in enumerate(value)]
    return []


def _too_many(path: Path) -> ConfigError:
    return ConfigError(
        f"{'.'.join(path[:2])}: the ${{...}} references pass the limit of {MAX_REPLACEMENTS:,} replacements, "
        f"{MAX_DEPTH} levels or {MAX_CHARACTERS >> 20} MiB. Write the values out."
    )
