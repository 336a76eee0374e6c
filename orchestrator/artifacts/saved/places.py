"""Finds the data and model files of a checkpoint's run again, so that a resume need not name them.

People pass checkpoints on, so a manifest *hides* each path, and keeps only `.../` and its last name. A starting run
therefore writes the full paths, its *places*, to a private *note* on this machine. `with_places` restores them from
that note, or else searches the working directory and the folders around the store.

    in the run's config    /data/mira/corpus.txt
    in the manifest        .../corpus.txt
    in the note            {"data.source": "/data/mira/corpus.txt"}, in places/HASH.json of the state directory
"""

from __future__ import annotations

import contextlib
import glob
import json
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from actors.participant.storage.state_dir import state_folder
from checkpoint.format.hashing import digest
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.urls import local_path
from orchestrator.artifacts.saved.pretrained_folders import remembered_folder
from orchestrator.config.inherited import plain_settings
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.shareable import shareable

HIDDEN = ".../"
_OUTPUTS = ("checkpoint.", "telemetry.", "mesh.", "limits.", "data.cache")
_CONTENTS = ("data.fingerprint", "model.pretrained_hash", "model.adapter_hash")


def remember_places(config: RunConfig) -> None:
    """Note on this machine where a run has its files, under the hashes of their contents."""
    values = plain_settings(config)
    places = {
        key: setting
        for key, setting in values.items()
        if not key.startswith(_OUTPUTS) and has_hidden(shareable(setting))
    }
    if not places:
        return
    with contextlib.suppress(OSError, ValueError):  # without the note, a resume looks nearby, or asks
        _note(values).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with atomic_write(_note(values)) as file:
            file.write(json.dumps({key: _without_secrets(value) for key, value in places.items()}).encode())


def with_places(stored: Mapping[str, Any], store_url: str) -> dict[str, Any]:
    """Return a manifest's settings, by keys, with each path that this machine knows or has near the checkpoints."""
    noted: dict[str, Any] = {}
    with contextlib.suppress(OSError, ValueError, TypeError):
        noted = dict(json.loads(_note(stored).read_bytes()))
    if has_hidden(stored.get("model.pretrained")) and (pin := stored.get("model.pretrained_hash")):
        noted.setdefault("model.pretrained", remembered_folder(pin))
    return {key: _found(value, noted.get(key), store_url) for key, value in stored.items()}


def has_hidden(value: Any) -> bool:
    """Whether a setting has a path of which only the last name is known."""
    if isinstance(value, Mapping | list):
        return any(map(has_hidden, value.values() if isinstance(value, Mapping) else value))
    return isinstance(value, str) and value.startswith(HIDDEN)


def nearby(stored: str, place: str) -> Iterator[str]:
    """Yield the folders that a path from a report or a manifest may mean, seen from here and from `place`."""
    return filter(os.path.isdir, _beside(stored, place)) if stored else iter(())


def _beside(stored: str, place: str) -> list[str]:
    """Return the candidates for a stored path: in the working directory, in `place`, and in each folder above it."""
    folder = local_path(place)
    starts = [Path.cwd(), *(() if folder is None else (Path(folder).absolute(), *Path(folder).absolute().parents))]
    return list(dict.fromkeys(str(start / os.path.expanduser(stored.removeprefix(HIDDEN))) for start in starts))


def _found(value: Any, noted: Any, store_url: str) -> Any:
    """Replace each hidden path in a value by the first candidate that exists. `noted` is the note's same value."""
    if not has_hidden(value):
        return value
    if isinstance(value, Mapping):
        known = noted if isinstance(noted, Mapping) else {}
        return {name: _found(inner, known.get(name), store_url) for name, inner in value.items()}
    if isinstance(value, list):
        entries = noted if isinstance(noted, list) and len(noted) == len(value) else [None] * len(value)
        return [_found(inner, entry, store_url) for inner, entry in zip(value, entries, strict=True)]
    places = _beside(value, store_url)
    if isinstance(noted, str) and shareable(noted) == value:
        # Ray unpacks the folder of each job in another place, so the path's end may be all that has stayed.
        parts = Path(noted).parts
        places = [noted, *(str(Path.cwd().joinpath(*parts[cut:])) for cut in range(1, len(parts))), *places]
    return next(filter(_exists, places), value)


def _exists(place: str) -> bool:
    return os.path.exists(place) or next(glob.iglob(place, recursive=True), None) is not None


def _without_secrets(value: Any) -> Any:
    """Keep only the local paths in a value, since a list may have URLs with passwords beside them."""
    if isinstance(value, Mapping):
        return {name: _without_secrets(inner) for name, inner in value.items()}
    if isinstance(value, list):
        return list(map(_without_secrets, value))
    return value if has_hidden(shareable(value)) else None


def _note(values: Mapping[str, Any]) -> Path:
    return state_folder() / "places" / f"{digest(repr([values.get(key) for key in _CONTENTS]).encode())[:32]}.json"
