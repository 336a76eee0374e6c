"""Recognises and removes a row's empty values: blank cells, and the nulls with which Arrow fills missing keys."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from orchestrator.data.notes import Topic
from orchestrator.data.rows.documents import Remarks

ARGUMENT_KEYS = ("arguments", "args", "parameters", "input")
"""The keys under which a call of a tool has its arguments."""
SCHEMA_KEYS = ("input_schema", "inputSchema")
"""The other keys than `parameters` under which a tool describes them."""


def is_empty(value: object) -> bool:
    """Whether a value says nothing. Tables have empty texts for that, and pandas has NaN."""
    if isinstance(value, np.ndarray):
        return not value.size
    return value is None or value != value or value in ("", "[]", [], {})


def ignored(thing: Mapping[Any, Any], read: set[Any], of: str = "") -> Remarks:
    """Return a remark for each key that says something and is not `read`."""
    return {(Topic.IGNORED, f"{str(key)[:40]!r}{of}") for key in thing.keys() - read if not is_empty(thing[key])}


def without_nulls(value: Any, keep: tuple[str, ...] = ()) -> Any:
    """Return a value without the keys, at any depth, that are null, apart from those to `keep`."""
    if isinstance(value, Mapping):
        return {key: without_nulls(item, keep) for key, item in value.items() if item is not None or key in keep}
    return [without_nulls(item, keep) for item in value] if isinstance(value, list) else value


def without_filled_keys(value: Any) -> Any:
    """Remove the nulls that Arrow has added to the arguments of tools in a row of Parquet or of a dataset.

    Arrow gives all objects of a column the same keys, so each call has the keys of all other calls, as nulls.
    """
    if isinstance(value, Mapping):
        inner = (*ARGUMENT_KEYS, *SCHEMA_KEYS, "chat_template_kwargs")
        return {key: (without_nulls if key in inner else without_filled_keys)(item) for key, item in value.items()}
    if not isinstance(value, list) or (value and isinstance(value[0], int | float)):  # token ids are many
        return value
    return list(map(without_filled_keys, value))
