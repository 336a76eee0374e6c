"""Completes a checkpoint: finalizes each stage when its parts are written, then writes the manifest.

Each stage is divided into *parts*, which its replicas write separately. A writer confirms its part with a *receipt*,
which has the hash of the part's index. The *inventory* lists all tensors that the stage must have. A *sealed*
checkpoint is encrypted, and only its trustees together can open it.

Several participants may complete the same checkpoint, also at the same time: each of them writes a manifest of files
that exist.

The order of calls, with the file that each writes last:

    each writer:     PartWriter.finish -> PartReceipt     stage-0002/p0001-<writer>.index.json
    once a stage:    finalize_stage    -> StageReceipt    stage-0002/.metadata, unless sealed
    once:            commit            -> Manifest        manifest.json
"""

from __future__ import annotations

import contextlib
import io
import pickle
from collections.abc import Iterable, Sequence
from dataclasses import replace

from checkpoint.catalog import missing_files
from checkpoint.format.errors import CheckpointError, IncompleteError, StoreError, UnsupportedVersionError
from checkpoint.format.hashing import digest
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.format.part_index import PartIndex
from checkpoint.format.receipts import FileRecord, PartReceipt, StageReceipt
from checkpoint.format.seal import SealTerms
from checkpoint.format.slices import SliceLike, TensorSlice, coverage_error
from checkpoint.kept import is_kept, metadata_file
from checkpoint.load import load_file, load_index, load_manifest
from checkpoint.storage.store import TEMPORARY_PREFIX, Store


def finalize_stage(
    store: Store,
    id: CheckpointId,
    stage: int,
    parts: Sequence[PartReceipt],
    inventory: Iterable[SliceLike],
    seal: SealTerms | None = None,
) -> StageReceipt:
    """Check that the parts cover the inventory exactly once, write torch's metadata, and return the stage's receipt.

    Reads the indexes of the parts, not their data. If several writers wrote the same part, any of their receipts will
    do. With `seal`, all parts have to be sealed by these terms, and there is no metadata.

    Raises:
        IncompleteError: parts are missing, or they do not cover the inventory.
        DamagedError: an index in the store does not match its receipt.
        StoreError: the store fails.
    """
    ordered = tuple(sorted({receipt.part: receipt for receipt in parts}.values(), key=lambda receipt: receipt.part))
    counts = {receipt.parts for receipt in ordered}
    if len(counts) != 1 or [receipt.part for receipt in ordered] != list(range(counts.pop() if counts else 0)):
        raise IncompleteError(f"parts of stage {stage} of checkpoint {id.folder} are missing.")
    indexes = [load_index(store, id, stage, receipt) for receipt in ordered]
    slices = [TensorSlice.of(described) for described in inventory]
    _check_coverage(f"stage {stage} of checkpoint {id.folder}", slices, indexes)
    if other := [index.writer for index in indexes if not index.is_sealed_by(seal)]:
        raise IncompleteError(f"{other[0]} has written its part of checkpoint {id.folder} for other trustees.")
    names = {piece.name for piece in slices}
    size = sum(piece.nbytes for piece in slices)
    if seal is not None:
        return StageReceipt(stage, len(names), size, None, ordered)
    data = dcp_metadata(indexes)
    record = FileRecord(len(data), digest(data))
    path = f"{id.stage(stage)}/{metadata_file(record, kept=is_kept(store))}"
    if not store.exists(id.manifest):  # the manifest of a complete checkpoint has the hash of this file
        store.put(path, data)
    return StageReceipt(stage, len(names), size, record, ordered)


def _check_coverage(where: str, inventory: Sequence[TensorSlice], indexes: Sequence[PartIndex]) -> None:
    held: dict[str, list[TensorSlice]] = {}
    for index in indexes:
        for entry in index.entries:
            held.setdefault(entry.slice.name, []).append(entry.slice)
    for wanted in inventory:
        pieces = held.get(wanted.name, [])
        if any((piece.dtype, piece.shape) != (wanted.dtype, wanted.shape) for piece in pieces) or not pieces:
            raise IncompleteError(f"{where} lacks {wanted.name!r}, or has it with another type or shape.")
        if problem := coverage_error(pieces, wanted):
            raise IncompleteError(f"{where} {problem}.")
    if unknown := sorted(set(held) - {piece.name for piece in inventory}):
        raise IncompleteError(f"{where} contains {unknown[0]!r}, which does not belong to this stage.")


def commit(store: Store, manifest: Manifest) -> Manifest:
    """Write the manifest, which completes the checkpoint, and return it.

    Checks first that all files exist with the right sizes, and reads the manifest back afterwards. If there is a valid
    manifest already, returns that one and writes nothing.

    Raises:
        IncompleteError: files are missing.
        DamagedError: a stage was finalized again with other receipts; finalize it once more, then commit.
        CheckpointError: there is a manifest of another run or of another format version.
        StoreError: the store fails, or lost the manifest after confirming it.
    """
    existing = _existing(store, manifest.id)
    if existing is None:
        if missing := missing_files(store, manifest):
            raise IncompleteError(f"checkpoint {manifest.id.folder} cannot be committed: {missing[0]}")
        for stage in manifest.stages:  # after two calls of finalize_stage the file may belong to the other receipt
            if stage.dcp is not None:
                name = metadata_file(stage.dcp, kept=is_kept(store))
                load_file(store, f"{manifest.id.stage(stage.stage)}/{name}", stage.dcp)
        # A sealed manifest is never replaced, since a decision of the run may already name its hash.
        write = store.put if manifest.seal is None else store.create
        write(manifest.id.manifest, manifest.to_bytes())
        existing = _existing(store, manifest.id)
        if existing is None:
            raise StoreError(f"the store confirmed {manifest.id.manifest}, but does not have it.")
    if (existing.run, existing.id) != (manifest.run, manifest.id):
        raise CheckpointError(
            f"checkpoint {manifest.id.folder} belongs to run {existing.run!r}, not to {manifest.run!r}."
        )
    _delete_temporary_files(store, manifest.id)
    return existing


def _delete_temporary_files(store: Store, id: CheckpointId) -> None:
    """Delete the temporary files of killed writers. A writer that is only late retries, as after any failed write."""
    if store.is_local:
        with contextlib.suppress(StoreError):  # the checkpoint is complete nevertheless
            store.delete(path for path in store.files(id.folder) if f"/{TEMPORARY_PREFIX}" in path)


def _existing(store: Store, id: CheckpointId) -> Manifest | None:
    """Return the manifest if there is a valid one."""
    try:
        return load_manifest(store, replace(id, letter=id.folder[0]))  # not that of another folder
    except StoreError, UnsupportedVersionError:
        raise
    except CheckpointError:
        return None


def dcp_metadata(indexes: Iterable[PartIndex]) -> bytes:
    """Return the file with which plain `torch.distributed.checkpoint` can load the tensors of one folder's indexes.

    torch requires a pickle. Tessera writes this file for other programs and never unpickles it.
    """
    import torch
    from torch.distributed.checkpoint.filesystem import _StorageInfo
    from torch.distributed.checkpoint.metadata import (
        ChunkStorageMetadata,
        Metadata,
        MetadataIndex,
        TensorProperties,
        TensorStorageMetadata,
    )

    tensors: dict[str, TensorStorageMetadata] = {}
    places: dict[MetadataIndex, _StorageInfo] = {}
    for index in indexes:
        for entry in index.entries:
            held = entry.slice
            if held.name not in tensors:
                properties = TensorProperties(dtype=getattr(torch, held.dtype))
                tensors[held.name] = TensorStorageMetadata(properties, torch.Size(held.shape), [])
            chunks = tensors[held.name].chunks
            offsets = torch.Size(held.offsets)
            key = MetadataIndex(held.name, offsets, len(chunks))
            chunks.append(ChunkStorageMetadata(offsets=offsets, sizes=torch.Size(held.sizes)))
            places[key] = _StorageInfo(index.file_name(entry.file), entry.offset, entry.length)
    out = io.BytesIO()
    pickle.dump(Metadata(state_dict_metadata=dict(tensors), storage_data=places), out)
    return out.getvalue()
