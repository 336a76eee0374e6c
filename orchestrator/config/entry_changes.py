"""Applies overrides of one entry of a list or a mapping, such as `data.mix.0.weight=5` or `optimizer.options.a=1`.

The list itself may come from another source, such as a config file. So `given.py` parses the override into
`EntryChanges`, and `sources.py` applies these when it merges the sources.

As in omegaconf, an index may stand in brackets or be negative, and a mapping is merged into the one that is there.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

from orchestrator.config.run_config import ConfigError
from orchestrator.config.settings import config_fields
from orchestrator.config.suggestions import quoted

_INDEX = re.compile(r"-?[0-9]{1,9}")


@dataclass(frozen=True)
class EntryChange:
    """A new value for a place inside a setting."""

    path: tuple[str, ...]
    """The indices and the names that lead there from the setting."""
    value: Any


@dataclass(frozen=True)
class EntryChanges:
    """Pending changes to one setting. They stand in for its value until they are applied to an earlier source's."""

    changes: tuple[EntryChange, ...]

    def __str__(self) -> str:
        return ", ".join(f"{'.'.join(change.path)}: {change.value}" for change in self.changes)

    def after(self, key: str, earlier: Any) -> Any:
        """Apply these changes to `earlier`, an earlier source's value of the setting `key`. Raises ConfigError."""
        if isinstance(earlier, EntryChanges):
            return EntryChanges(earlier.changes + self.changes)
        if earlier is None:
            earlier = config_fields()[key].value_type()
        for change in self.changes:
            earlier = _changed(key, earlier, change.path, change.value)
        return earlier


def split_entry_key(key: str) -> tuple[str, tuple[str, ...]] | None:
    """Return the list or mapping into which a key leads, and the path inside it; None for any other key.

    Both `data.mix.0.weight` and `data.mix[0].weight` give ("data.mix", ("0", "weight")).
    """
    parts = re.sub(r"\[([^\]]*)\]", r".\1", key).split(".")
    for length in range(1, len(parts)):
        setting = config_fields().get(".".join(parts[:length]))
        if setting is not None and setting.value_type in (list, dict):
            return setting.key, tuple(parts[length:])
    return None


def check_index(key: str, path: tuple[str, ...]) -> None:
    """Raise ConfigError unless the path inside a list begins with an index."""
    if not _INDEX.fullmatch(path[0]):
        rest = path[1:] if path[0] in ("", "*") else path
        example = quoted(".".join([key, "0", *rest]))
        raise ConfigError(f"{key} is a list. Name an entry by its index, as in {example}, or give the whole list.")


def _changed(place: str, old: Any, path: tuple[str, ...], value: Any) -> Any:
    """Return a copy of `old` with the value at the path. `place` names `old` for the user."""
    if not path:
        if not (isinstance(old, dict) and isinstance(value, dict) and value):
            return value
        return old | {name: _changed(f"{place}.{name}", old.get(name), (), inner) for name, inner in value.items()}
    first = path[0]
    rest = path[1:]
    if isinstance(old, list):
        check_index(place, path)
        index = int(first)
        if not -len(old) <= index < len(old):
            has = f"only the entries 0 to {len(old) - 1}" if old else "no entries"
            raise ConfigError(f"{place}[{index}] does not exist: {place} has {has}. To add one, give the whole list.")
        entries = list(old)
        entries[index] = _changed(f"{place}[{index}]", old[index], rest, value)
        return entries
    if old is None:
        if _INDEX.fullmatch(first):
            raise ConfigError(f"{place}[{first}] does not exist: {place} has no entries. Give the whole list.")
        old = {}
    if not isinstance(old, dict):
        raise ConfigError(f"{place}={quoted(old)} has no entry {quoted(first)} to change. Give its whole value.")
    return old | {first: _changed(f"{place}.{first}", old.get(first), rest, value)}
