"""Remembers on this machine in which folder a pretrained model is. Checkpoints are passed on, so they do not say it."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.user_folders import user_folder
from checkpoint.storage.written_paths import UnusableFolderError
from orchestrator.data.digest import digest
from sharding.config import ModelConfig
from sharding.pretrained.hub import is_folder


def remember_folder(model: ModelConfig) -> None:
    """Note the model's folder under its hash, the *pin*. If that fails, the user is later asked for the folder."""
    if model.pretrained_hash and is_folder(model.pretrained):
        with contextlib.suppress(OSError, UnusableFolderError):
            note = _note(model.pretrained_hash)
            note.parent.mkdir(parents=True, exist_ok=True)
            with atomic_write(note) as file:
                file.write(os.fsencode(Path(model.pretrained).expanduser().resolve()))


def remembered_folder(pin: str) -> str:
    """Return the folder in which a run last found the model with this `model.pretrained_hash`; empty if none did."""
    try:
        return os.fsdecode(_note(pin).read_bytes())
    except OSError, UnusableFolderError:
        return ""


def _note(pin: str) -> Path:
    return user_folder("XDG_CACHE_HOME", ".cache") / "model-folders" / digest(pin)
