"""Finds, reads and deletes the checkpoints that a node of a Ray cluster has on its disk.

Other processes have these functions run on the node, for example through `MeshActor.on_disk`. The folders are:

    COPIES/origin                       the driver's folder, for which these checkpoints are meant
    COPIES/<participant>/t0000-c.../    a store that the participant keeps
    COPIES/.pinned/t0000-c.../          hard links to the checkpoint that is being copied; see `pin`

`COPIES` is named by `checkpoint.copies`. A node that sees the driver's folder has it in there, below `.nodes`. Any
other node has it in its state folder. The functions raise OSError.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from actors.keeping.listing import Kind, place_of
from actors.participant.storage.state_dir import state_folder
from checkpoint.format.names import MANIFEST

SHARED = ".nodes"
ORIGIN = "origin"
_PINNED = ".pinned"


@dataclass(frozen=True)
class Copies:
    """What the participants of one launch have left on one disk."""

    name: str
    """The launch's `checkpoint.copies`."""
    folder: Path
    origin: str
    """The path of the driver's folder."""
    files: frozenset[str]
    """Paths in the store, of which at least one participant has a file."""


def run_of(name: str) -> str:
    """Return the id of the run that has this `checkpoint.copies`."""
    return name.rpartition(".")[0]


def shared_folder(origin: str, name: str) -> Path:
    """Return the folder that the driver makes. No other node ever does, so whoever finds it shares the driver's."""
    return Path(origin) / SHARED / name


def private_folder(name: str) -> Path:
    """Return the folder of a node that does not see the driver's."""
    return state_folder() / "checkpoints" / name


def private_copies(name: str = "") -> list[Copies]:
    """Return what this node has of one launch, or of all."""
    copies = []
    for folder in [private_folder(name)] if name else sorted(private_folder("").glob("*")):
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            copies.append(_copies_in(folder, os.fsdecode((folder / ORIGIN).read_bytes())))
    return copies


def shared_copies(origins: Sequence[str], name: str = "") -> list[Copies]:
    """Return what is in these folders of the driver, of one launch or of all."""
    folders = ((folder, origin) for origin in origins for folder in sorted(shared_folder(origin, "").glob("*/")))
    return [_copies_in(folder, origin) for folder, origin in folders if name in ("", folder.name)]


def _copies_in(folder: Path, origin: str) -> Copies:
    files = set()
    for store in _stores(folder):
        for below, _, names in os.walk(store):
            paths = (Path(below, name).relative_to(store).as_posix() for name in names)
            files |= {path for path in paths if (place := place_of(path)) is not None and place.kind is not Kind.WISH}
    return Copies(folder.name, folder, origin, frozenset(files))


def _stores(folder: Path) -> list[Path]:
    return sorted(folder.glob("*/"))


def manifests(origin: str, name: str) -> set[str]:
    """Return the folders of the checkpoints of which this node has a manifest. That is cheap enough for a poll."""
    stores = [*_stores(shared_folder(origin, name)), *_stores(private_folder(name))]
    return {path.parent.name for store in stores for path in store.glob(f"t*/{MANIFEST}")}


def files_of(folder: Path, path: str) -> list[Path]:
    """Return the copies that a node has of a file."""
    return [store / path for store in _stores(folder) if (store / path).is_file()]


def read_copy(folder: Path, path: str, number: int) -> bytes | None:
    """Return the content of one of those copies; None if there are not so many."""
    copies = files_of(folder, path)
    return copies[number].read_bytes() if number < len(copies) else None


def pin(folder: Path, checkpoint: str) -> None:
    """Hard-link a checkpoint's files, so that the participants' retention cannot delete them meanwhile.

    The checkpoint that was pinned before is released. An empty `checkpoint` only does that.

    Without that, a driver's disk that needs longer than `keep_last` intervals would never get a checkpoint.
    """
    shutil.rmtree(folder / _PINNED, ignore_errors=True)
    if not checkpoint:
        return
    for store in _stores(folder):
        with contextlib.suppress(OSError):  # another participant has the same file, or the disk has no hard links
            shutil.copytree(
                store / checkpoint, folder / _PINNED / checkpoint, copy_function=os.link, dirs_exist_ok=True
            )


def delete(folder: Path) -> None:
    """Delete the copies of a launch that has ended."""
    shutil.rmtree(folder, ignore_errors=True)
    with contextlib.suppress(OSError):  # it has those of other launches
        folder.parent.rmdir()
