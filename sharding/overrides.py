"""A section's common settings, and the entries of its `overrides` that replace some of them."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection
from typing import Any


def apply_overrides[Section](section: Section, names: Collection[str]) -> Section:
    """Return a section without `overrides`, but with the values of those entries whose `who` is in `names`.

    Later entries override earlier ones.
    """
    config: Any = section
    values = {}
    for override in config.overrides:
        if override.who in names:
            settings = {field.name: getattr(override, field.name) for field in dataclasses.fields(override)}
            values.update({key: value for key, value in settings.items() if key != "who" and value is not None})
    replaced: Section = dataclasses.replace(config, overrides=[], **values)
    return replaced
