"""The ticket or public line with which this machine has joined a run, so that `tessera join` needs no argument."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Sequence
from pathlib import Path

from pydantic import TypeAdapter

from actors.participant.storage.state_dir import joined_folders
from checkpoint.storage.atomic_file import atomic_write

FILE = "last-join.json"
"""In a `joined_folder`. Only its user can read it, because a ticket has a key."""
_ARGUMENTS = TypeAdapter(list[str])


def remember_join(folder: Path, text: str, settings: Sequence[str]) -> None:
    """Store a ticket or a public line with this machine's settings. A full disk must not stop the run."""
    with contextlib.suppress(OSError), atomic_write(folder / FILE) as file:
        file.write(json.dumps(["join", text, *settings]).encode())


def remembered_settings(folder: Path) -> list[str]:
    """Return the settings of the last `tessera join` in a folder."""
    with contextlib.suppress(OSError, ValueError):
        return _ARGUMENTS.validate_json((folder / FILE).read_bytes())[2:]
    return []


def last_join(run_id: str) -> list[str]:
    """Return the arguments of the newest `tessera join` for a run, or for any run if the id is empty; else none."""
    found = []
    for folder in joined_folders(run_id):
        with contextlib.suppress(OSError, ValueError):
            arguments = _ARGUMENTS.validate_json((folder / FILE).read_bytes())
            if arguments[1:]:
                found.append(((folder / FILE).stat().st_mtime, arguments))
    return max(found)[1] if found else []
