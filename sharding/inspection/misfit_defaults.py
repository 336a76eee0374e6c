"""Finds the defaults of transformers that do not fit the values of a config.json, by trying others in their place.

A user's config for a new model may set `num_attention_heads`, say, and leave out a setting whose default no longer
divides it. transformers then fails with an error that names neither. `new_model.py` calls this search, so that its
message can name the setting to add.
"""

from __future__ import annotations

import dataclasses
import re
import time
from collections.abc import Callable, Mapping
from typing import Any

from sharding.generic.library import library
from sharding.inspection.tiny_copy import HEADS

COUNTS = rf"{HEADS}|.*(experts|_per_tok(en)?|top_?k|_group)"
"""The settings that must divide or not exceed one another."""
SEARCH_S = 30.0
"""A trial of a model with many layers takes seconds. After this time, the user gets transformers' own error."""


def misfit_defaults(content: Mapping[str, Any], works: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    """Return the omitted settings, with their defaults, whose change makes a model work; none if none are found."""
    deadline = time.monotonic() + SEARCH_S
    section = content.get("text_config")
    written = section if isinstance(section, dict) else content

    def is_mended_by(changes: dict[str, int]) -> bool:
        changed = {**content, "text_config": written | changes} if written is section else {**content, **changes}
        return time.monotonic() < deadline and works(changed)

    omitted = _omitted(content["model_type"], written, is_nested=written is section)
    counts = sorted(filter(re.compile(COUNTS).fullmatch, omitted), key=lambda name: "key_value" not in name)
    stated = {value for name, value in written.items() if type(value) is int and re.fullmatch(COUNTS, name)}
    # First try one count at a time, with 1 or a count that the config states.
    for name in counts:
        if any(is_mended_by({name: value}) for value in sorted({1, *stated} - {omitted[name]})):
            return {name: omitted[name]}
    # Then change all counts together, and undo each change that is not needed.
    heads = next((value for name, value in written.items() if re.fullmatch("n(um_attention)?_heads?", name)), 1)
    changes = {name: heads if "head" in name else 1 for name in counts}
    if len(changes) > 1 and is_mended_by(changes):
        for name in reversed(counts):
            others = {other: value for other, value in changes.items() if other != name}
            if is_mended_by(others):
                changes = others
        return {name: omitted[name] for name in changes}
    # Last, try each other omitted number with the largest and the smallest number of the config.
    sizes = sorted({value for value in written.values() if type(value) is int and value > 0}, reverse=True)
    for name in (name for name in omitted if name not in counts):
        if any(is_mended_by({name: value}) for value in sizes[:1] + sizes[-1:]):
            return {name: omitted[name]}
    return {}


def _omitted(model_type: str, given: Mapping[str, Any], *, is_nested: bool) -> dict[str, Any]:
    """Return the default of each whole number of a config that is not given. Tessera decides those about tokens."""
    kind = library().CONFIG_MAPPING[model_type]
    if is_nested:
        kind = type(kind().get_text_config())
    known = {kind.attribute_map.get(name, name) for name in given}
    known |= {field.name for field in dataclasses.fields(library().PreTrainedConfig)}
    return {
        field.name: field.default
        for field in dataclasses.fields(kind)
        if field.name not in known and not re.search("token_id|vocab_size", field.name)
        if type(field.default) is int or (field.default is None and str(field.type) == "int | None")
    }
