"""Reads the sealed keys of a checkpoint's layers from the indexes of its parts."""

from __future__ import annotations

from checkpoint.format.manifest import Manifest
from checkpoint.format.seal import SealTerms
from checkpoint.load import load_part
from checkpoint.sealing.resealing import present_keys
from checkpoint.sealing.shares import KeySet, StoredKey
from checkpoint.storage.store import Store


def load_keys(store: Store, manifest: Manifest) -> KeySet:
    """Return the sealed keys of all layers of a sealed checkpoint. Raises DamagedError, StoreError.

    Their terms name its present trustees, who may have succeeded those of the manifest.
    """
    return present_keys(store, load_first_keys(store, manifest))


def load_first_keys(store: Store, manifest: Manifest) -> KeySet:
    """Return the keys of all layers as the checkpoint's writers have sealed them, before any change of trustees."""
    assert manifest.seal is not None
    keys = [
        StoredKey(key, part.writer, f"{manifest.id.stage(stage.stage)}/{part.index_file}")
        for stage in manifest.stages
        for part in stage.parts
        for key in load_part(store, manifest, stage.stage, part).keys
    ]
    return KeySet(manifest.id, manifest.seal, tuple(keys))


def present_terms(store: Store, manifest: Manifest) -> SealTerms:
    """Return for whom a checkpoint is sealed now. Raises like `load_keys`."""
    return load_keys(store, manifest).terms
