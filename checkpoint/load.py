"""Reads and verifies the small files of a checkpoint: the manifest and the part indexes.

Trust passes down a chain of hashes. The manifest has a *receipt* for each part of a stage, the receipt has the hash of
the part's index, and the index has the hashes of the data. A file that breaks the chain raises `DamagedError`.
"""

from __future__ import annotations

from dataclasses import replace

from checkpoint.format.errors import DamagedError, NoCheckpointError, UnsupportedVersionError
from checkpoint.format.hashing import digest
from checkpoint.format.manifest import MAX_MANIFEST_BYTES, Manifest, parse_manifest
from checkpoint.format.migrations import version_1
from checkpoint.format.names import CheckpointId
from checkpoint.format.part_index import PartIndex, parse_index
from checkpoint.format.receipts import FileRecord, PartReceipt
from checkpoint.format.strict_json import MalformedError, VersionMismatchError
from checkpoint.storage.store import Store


def load_manifest(store: Store, id: CheckpointId) -> Manifest:
    """Return a checkpoint's manifest. Its `id` names the folder in which it was found.

    Raises:
        NoCheckpointError: there is no manifest, so the checkpoint is not complete.
        DamagedError: the manifest was changed.
        UnsupportedVersionError: the checkpoint has another format version.
        StoreError: the store fails.
    """
    try:
        data = store.read(id.manifest, 0, MAX_MANIFEST_BYTES + 1)
    except FileNotFoundError:
        if not id.letter and store.exists((old := replace(id, letter=version_1.FOLDER_LETTER)).manifest):
            return load_manifest(store, old)
        raise NoCheckpointError(f"checkpoint {id.folder} has no manifest: it was never completed.") from None
    try:
        manifest = parse_manifest(data)
    except VersionMismatchError as error:
        raise UnsupportedVersionError(id.folder, error.found, error.supported) from None
    except MalformedError as error:
        raise DamagedError(id.manifest, f"is malformed: {error}") from None
    if manifest.id != id:
        raise DamagedError(id.manifest, f"is the manifest of {manifest.id.folder}")
    return replace(manifest, id=id)


def load_named_manifest(store: Store, id: CheckpointId, named: str) -> Manifest:
    """Return a checkpoint's manifest, which must have the hash `named`. Raises like `load_manifest`."""
    manifest = load_manifest(store, id)
    if manifest.digest != named:
        raise DamagedError(id.manifest, "is not the manifest that the run has named: somebody has replaced it")
    return manifest


def load_file(store: Store, path: str, record: FileRecord) -> bytes:
    """Return a small file after comparing its size and hash. Raises DamagedError, StoreError."""
    try:
        data = store.read(path, 0, record.size + 1)
    except FileNotFoundError:
        raise DamagedError(path, "is missing") from None
    if len(data) != record.size:
        relation = "longer" if len(data) > record.size else "shorter"
        raise DamagedError(path, f"is {relation} than the {record.size} bytes that were written")
    if digest(data) != record.digest:
        raise DamagedError(path, "does not match its hash")
    return data


def load_index(store: Store, id: CheckpointId, stage: int, receipt: PartReceipt) -> PartIndex:
    """Return the index of a part after comparing it with its receipt. Raises DamagedError, StoreError."""
    path = f"{id.stage(stage)}/{receipt.index_file}"
    try:
        index = parse_index(load_file(store, path, receipt.index))
    except MalformedError as error:
        raise DamagedError(path, f"is malformed: {error}") from None
    place = (index.stage, index.part, index.parts, index.writer)
    if place != (stage, receipt.part, receipt.parts, receipt.writer):
        raise DamagedError(path, "is the index of another part")
    if (len(index.files), sum(file.size for file in index.files)) != (receipt.files, receipt.data_bytes):
        raise DamagedError(path, "lists other data files than its receipt")
    return index


def load_part(store: Store, manifest: Manifest, stage: int, receipt: PartReceipt) -> PartIndex:
    """Return the index of a part, which must be sealed like its manifest, or plain like it. Raises as `load_index`."""
    index = load_index(store, manifest.id, stage, receipt)
    if not index.is_sealed_by(manifest.seal):
        raise DamagedError(f"{manifest.id.stage(stage)}/{receipt.index_file}", "is not sealed as its manifest says")
    return index
