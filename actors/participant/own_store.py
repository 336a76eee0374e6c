"""Gives a participant on a Ray cluster its own checkpoint store, and finds how its node reaches the driver's folder.

Nodes need not share a file system. A node that sees the driver's folder puts its store there. Any other node uses a
private folder, and reads the driver's folder through a URL. The MeshActor calls `with_own_store` when it starts.

    node                      its store (`checkpoint.url`)          it reads the driver's folder (`mirror`) at
    sees the driver's folder  DRIVER_FOLDER/.nodes/COPIES/NAME      the folder's path
    does not                  STATE_FOLDER/checkpoints/COPIES/NAME  `driver_url`

COPIES is `checkpoint.copies`, which names this launch, and NAME is the participant's.
"""

from __future__ import annotations

import contextlib
import os
from dataclasses import replace
from pathlib import Path

from actors.interface.spec import ParticipantSpec
from actors.keeping.driver_folder import driver_url, register_driver_folders
from actors.keeping.listing import DISK, LEAVING
from actors.participant.storage.node_folders import ORIGIN, private_folder, shared_folder
from checkpoint.catalog import CheckpointState, inspect
from checkpoint.format.errors import StoreError
from checkpoint.kept import mark_kept
from checkpoint.load import load_manifest
from checkpoint.storage.store import Store
from checkpoint.storage.urls import local_path

KEEPERS = 2
"""Each file of a checkpoint is on this many disks, if the run has so many."""
SHARED_DISK = "0"
"""The disk of all who see the driver's folder. They make no copies for each other."""


def with_own_store(spec: ParticipantSpec, node: str) -> ParticipantSpec:
    """Return the spec with which a participant runs on the Ray node with this id, and make its store.

    Nothing changes without `checkpoint.copies`. A store that cannot be made is reported by `check_store`.
    """
    rules = spec.checkpoint
    if not (rules.copies and spec.site.starts_all):
        return spec
    register_driver_folders()
    # A bucket, or no store at all, needs no copies. Only `checkpoint.resume` may then be on the driver's disk.
    if (origin := local_path(rules.url) if rules.url else None) is None:
        return replace(spec, checkpoint=replace(rules, resume=_resume_url(spec)))
    folder = shared_folder(origin, rules.copies) / spec.name
    disk = SHARED_DISK
    mirror = origin
    # Use the private folder if an earlier process has, or if this node does not see the driver's folder.
    if (private := private_folder(rules.copies) / spec.name).exists() or not _can_make(folder):
        folder = private
        disk = node[:16]
        mirror = driver_url(rules.copies, origin)
    with contextlib.suppress(OSError, StoreError):
        folder.mkdir(parents=True, exist_ok=True, mode=0o700 if folder == private else 0o777)
        Store.open(str(folder.parent)).create(ORIGIN, os.fsencode(origin))
        prepare_store(str(folder), disk)
    resume = mirror if rules.resume == rules.url else _resume_url(spec)
    rules = replace(rules, url=str(folder), resume=resume, keepers=KEEPERS)
    return replace(spec, checkpoint=rules, mirror=mirror, disk=disk)


def prepare_store(url: str, disk: str) -> None:
    """Mark a folder as a participant's part of a store, on this disk. Raises StoreError."""
    store = Store.open(url)
    mark_kept(store)
    store.create(DISK + disk, b"1")
    store.delete([LEAVING])  # a process that has restarted has not been asked to leave


def _can_make(folder: Path) -> bool:
    """Make a folder without its parents, which exist only if this node sees the driver's folder."""
    try:
        folder.mkdir(exist_ok=True)
    except OSError:
        return False
    return True


def _resume_url(spec: ParticipantSpec) -> str:
    """Return `checkpoint.resume` if this node has the same checkpoint at that path, and otherwise the driver's URL."""
    rules = spec.checkpoint
    if rules.resumed is None or (path := local_path(rules.resume)) is None:
        return rules.resume
    remote = driver_url(rules.copies, path)
    with contextlib.suppress(ValueError):
        here = inspect(Store.open(path), rules.resumed)
        if here.state is CheckpointState.GOOD and here.manifest == load_manifest(Store.open(remote), rules.resumed):
            return rules.resume
    return remote
