"""A store that is spread over the disks of a run's members.

Without a shared folder or bucket, the members keep the checkpoints themselves. Each member's folder has all small files
(manifests and indexes), but the data files of some parts only. The member's participant copies both kinds from the
others. Another process of the same machine may need a whole checkpoint. It leaves a *wish*, an empty file named after
the checkpoint, and the participant then fetches the remaining data files.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection

from checkpoint.format.errors import StoreError
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import DCP_METADATA, CheckpointId, data_file
from checkpoint.format.receipts import FileRecord, PartReceipt
from checkpoint.storage.store import Store

# A file and a folder in the store, which are not copied.
MARK = "kept-by-members"
WISHES = "wishes"


def mark_kept(store: Store) -> None:
    """Mark a folder as one member's part of a store. Raises StoreError."""
    if not is_kept(store):
        store.create(MARK, b"")


def is_kept(store: Store) -> bool:
    """Whether data files that a store lacks may be with other members. Raises StoreError."""
    return store.is_local and store.exists(MARK)


def metadata_file(record: FileRecord, *, kept: bool) -> str:
    """Return the name of torch's metadata in a stage's folder.

    A stage may be finalized twice, with other parts. Members never replace a file that they have copied, so with `kept`
    the name contains the hash.
    """
    return f"{DCP_METADATA}-{record.digest}" if kept else DCP_METADATA


def data_files(id: CheckpointId, stage: int, part: PartReceipt) -> list[str]:
    """Return the paths of a part's data files."""
    return [f"{id.stage(stage)}/{data_file(part.part, part.writer, number)}" for number in range(part.files)]


def missing_bytes(store: Store, manifest: Manifest, stages: Collection[int] | None = None) -> dict[int, int]:
    """Return how many bytes are with other members, for each of these stages that lacks any. Raises StoreError."""
    listing = store.files(manifest.id.folder)
    missing = {}
    for stage in manifest.stages:
        paths = [path for part in stage.parts for path in data_files(manifest.id, stage.stage, part)]
        if (stages is None or stage.stage in stages) and not all(path in listing for path in paths):
            local_bytes = sum(listing[path].size for path in paths if path in listing)
            missing[stage.stage] = sum(part.data_bytes for part in stage.parts) - local_bytes
    return missing


def wish_for(store: Store, id: CheckpointId) -> None:
    """Let this machine's participant fetch all files of a checkpoint, in place of an earlier wish.

    All members keep that checkpoint until `end_wishes`. Raises StoreError.
    """
    store.create(f"{WISHES}/{id.folder}", b"")
    store.delete(_wishes(store) - {f"{WISHES}/{id.folder}"})


def has_wish(store: Store, id: CheckpointId) -> bool:
    """Whether `wish_for` was called for this folder. Raises StoreError."""
    return store.exists(f"{WISHES}/{id.folder}")


def end_wishes(store: Store) -> None:
    """Withdraw the wish of `wish_for`, so that retention may delete its checkpoint again."""
    with contextlib.suppress(StoreError):  # the next wish replaces it
        store.delete(_wishes(store))


def _wishes(store: Store) -> set[str]:
    """Return the paths of the wishes for checkpoints. Their folder has other wishes, too."""
    return {path for path in store.files(WISHES) if CheckpointId.parse(path.rpartition("/")[2]) is not None}
