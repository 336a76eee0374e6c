"""Lets the files of an export appear only when all of them are written.

The files are written to a hidden subfolder, under a lock against other exports, and then moved up. So an error or
Ctrl+C while they are written leaves the folder as it was.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from checkpoint.storage.atomic_file import fsync_folder, fsync_handle
from checkpoint.storage.file_lock import FileLock
from checkpoint.storage.free_space import free_bytes
from checkpoint.storage.urls import local_path
from orchestrator.config.job_files import check_outside_job
from orchestrator.telemetry.format.text import size

UNFINISHED = ".tessera-unfinished"
LOCK = f"{UNFINISHED}.lock"
CONFIGS = ("config.json", "adapter_config.json")
"""The config files of a model. Without one of them, nothing loads a folder."""
MODEL_FILES = (
    *CONFIGS,
    "model.safetensors",
    "model-*-of-*.safetensors",
    "model.safetensors.index.json",
    "adapter_model.safetensors",
    "modeling_tessera.py",
    "tokenization_tessera.py",
    "generation_config.json",
    "chat_template.jinja",
    "tokenizer.model",
    "vocab.json",
    "merges.txt",
    "special_tokens_map.json",
    "added_tokens.json",
)
"""The files of a saved model. Those of an earlier model would be loaded together with the new one, or instead of it."""


class ExportError(ValueError):
    """A model cannot be exported. The message is one sentence for the user."""


def local_folder(place: str) -> Path:
    """Return the folder that a path or a URL names. Raises ValueError, also for one that Ray would delete."""
    if not (path := local_path(place)):
        raise ExportError(f"{place!r} is no folder of this machine. Export to one, and upload it.")
    check_outside_job("FOLDER", place)
    return Path(path)


def check_folder(folder: Path, *, overwrite: bool) -> None:
    """Raise ExportError unless a model may be written there."""
    if os.path.lexists(folder) and not folder.is_dir():
        raise ExportError(f"{folder} is a file. Name a new folder.")
    if not overwrite and folder.is_dir() and set(os.listdir(folder)) - {UNFINISHED, LOCK}:
        raise ExportError(f"{folder} is not empty. Name a new folder, or replace the model in it with --overwrite.")


def check_writable(folder: Path) -> None:
    """Raise ExportError unless files can be made there. It tries, since permissions do not tell, and leaves nothing."""
    created = [path for path in (folder, *folder.parents) if not os.path.lexists(path)]
    try:
        folder.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=folder).close()
    except OSError as error:
        raise ExportError(f"{folder} cannot be written: {error.strerror or error}. Name another folder.") from None
    finally:
        for path in created:
            with contextlib.suppress(OSError):
                path.rmdir()


@contextlib.contextmanager
def new_folder(folder: Path, needed: int, *, overwrite: bool) -> Iterator[Path]:
    """Yield an empty folder whose files replace the model in `folder` at the end. Other files stay.

    It is inside of `folder`, which may be a mount point or the working directory. After an error everything is as
    before, and what a killed export has left is removed by the next one.

    Args:
        folder: created if necessary.
        needed: bytes that will be written.
        overwrite: whether it may have files.

    Raises ExportError, also for a full disk, and OSError.
    """
    created = [path for path in (folder, *folder.parents) if not os.path.lexists(path)]
    lock = FileLock(folder / LOCK)
    unfinished = folder / UNFINISHED
    too_full = f"The disk of {folder} is too full for the model's {size(needed)}: make room, or name another folder."
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if not lock.acquire():
            raise ExportError(f"Another export is writing {folder}. Wait for it, or name another folder.")
        check_folder(folder, overwrite=overwrite)
        shutil.rmtree(unfinished, ignore_errors=True)
        if shutil.disk_usage(folder).total and free_bytes(folder) < needed:  # some network file systems state no size
            raise ExportError(too_full)
        unfinished.mkdir()
        yield unfinished
        _move(unfinished, folder)
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise ExportError(too_full) from None
        raise ExportError(f"{error.filename or folder} cannot be used: {error.strerror or error}.") from None
    finally:
        if lock.is_held:
            shutil.rmtree(unfinished, ignore_errors=True)
            lock.release(delete=True)
        with contextlib.suppress(OSError):  # only empty ones go
            for path in created:
                path.rmdir()


def _move(unfinished: Path, folder: Path) -> None:
    """Sync the new files, delete the old model's, and move the new ones in.

    The old config is deleted first and the new one arrives last, so a mixture of two models is never loaded.
    """
    files = sorted(unfinished.iterdir(), key=lambda path: path.name in CONFIGS)
    for path in files:
        with path.open("rb") as file:
            fsync_handle(file.fileno(), folder)
    for pattern in MODEL_FILES:
        for old in folder.glob(pattern):
            old.unlink()
    for path in files:
        path.replace(folder / path.name)
    fsync_folder(folder)
