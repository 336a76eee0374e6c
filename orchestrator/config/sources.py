"""Merges the sources of a config: a command's defaults, files, layers and arguments.

Each source is a flat mapping from keys to values, as `given.py` reads it. Later sources win.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from orchestrator.config.entry_changes import EntryChanges
from orchestrator.config.given import MISSING, Given, from_argument
from orchestrator.config.settings import config_fields, sections
from orchestrator.config.written_values import NOTHING

_MODELS = ("model.pretrained", "model.config")


def merged(sources: Sequence[Mapping[str, Any]]) -> Given:
    """Return the settings of all sources, of which later ones win. As in omegaconf, `???` replaces no value."""
    given: Given = {}
    for source in sources:
        for key, value in source.items():
            if isinstance(value, EntryChanges) and key in given:
                given[key] = value.after(key, given[key])
            elif value != MISSING or key not in given:
                given[key] = value
    # Drop a section's `???` once any source has given one of its settings.
    filled = {key.partition(".")[0] for key in given if "." in key}
    return {key: value for key, value in given.items() if key not in filled or key not in sections()}


def from_arguments(arguments: Iterable[str]) -> Given:
    """Return the settings of several `key=value` arguments. Raises ConfigError."""
    return merged([from_argument(argument) for argument in arguments])


def with_whole_values(given: Given, defaults: Mapping[str, Any] | None = None) -> Given:
    """Apply the `EntryChanges` that are left after merging to the defaults, since no source had their setting."""
    whole = dict(given)
    for key, value in given.items():
        if isinstance(value, EntryChanges):
            whole[key] = value.after(key, (defaults or {}).get(key, config_fields()[key].default))
    return whole


def displaced(sources: Sequence[Mapping[str, Any]], values: Mapping[str, Any]) -> set[str]:
    """Return the keys that a later source cancels: naming a model cancels a preset, and naming steps cancels epochs.

    Args:
        sources: as they are written.
        values: their merged settings, with references replaced.
    """
    models = {key for key in _MODELS if str(values.get(key) or "").strip().lower() not in ("", *NOTHING)}
    cancelled: set[str] = set()
    for source in sources:
        named = {key for key, value in source.items() if value != MISSING}
        if models & named:
            cancelled.add("model.preset")
        if "train.steps" in named and "train.epochs" not in named:
            cancelled |= {"train.epochs", "train.auto_warmup", "train.auto_steps"}
        cancelled -= named
    return cancelled
