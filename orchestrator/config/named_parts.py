"""Decides which parts in the working folder may be imported: those that this machine's user has named.

A *part* is the user's own Python code that a setting names, such as a block or an optimizer. Importing it runs it, so a
name in somebody else's checkpoint or ticket must not be enough.

A name is remembered with its folder and with its source's hash. So `export` and a resume, which read it from a
checkpoint, need no flag after the user's own training, also if that was a Ray job with a copy of the folder.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
from collections.abc import Iterator, Mapping
from pathlib import Path

from actors.participant.storage.state_dir import state_folder
from sharding.project_parts import ProjectPart, allow, parts_named


def allow_named(value: object) -> None:
    """Allow and remember the parts in a value that the user has written: a name, or settings with names in them."""
    for name, part in parts_named(set(_texts(value))):
        allow(name)
        with contextlib.suppress(OSError, ValueError):  # without a home, the user has to name it each time
            for record in _records(name, part):
                record.parent.mkdir(parents=True, exist_ok=True)
                record.touch()


def allow_remembered(value: object) -> None:
    """Allow those parts in a value from elsewhere, such as a checkpoint, that the user has named before."""
    for name, part in parts_named(set(_texts(value))):
        with contextlib.suppress(OSError, ValueError):
            if any(record.exists() for record in _records(name, part)):
                allow(name)


def _records(name: str, part: ProjectPart) -> list[Path]:
    """Return the two marker files that remember a part: one for its location, and one for its source's hash."""
    keys = (f"{name} {part.origin}", f"{name} {part.source_hash}")
    return [state_folder() / "parts" / hashlib.sha256(key.encode(errors="replace")).hexdigest() for key in keys]


def _texts(value: object) -> Iterator[str]:
    """Yield every string in a nested value."""
    if isinstance(value, str):
        yield value.removeprefix("part:")  # as in `data.source`
    elif isinstance(value, Mapping):
        yield from _texts(list(value.values()))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _texts(item)
    elif dataclasses.is_dataclass(value):
        yield from _texts([getattr(value, field.name) for field in dataclasses.fields(value)])
