"""Copies checkpoints from the disks of nodes into the driver's folder: file by file, verified, the manifest last.

Without a shared store, participants keep checkpoints on their nodes' own disks. Those files are the *copies* of a
*launch* (one start of all participants). A checkpoint is *whole* if each of its data files is on some disk that
answers. The mirror (`actor.py`) calls `LaunchCopies.bring` during a run, and `collecting.py` afterwards.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from actors.participant.storage.node_folders import (
    Copies,
    delete,
    files_of,
    pin,
    private_copies,
    read_copy,
    shared_copies,
)
from checkpoint.catalog import CatalogEntry, CheckpointState, catalog, checkpoint_ids, inspect, missing_files
from checkpoint.config import CheckpointConfig
from checkpoint.evaluated import spared_for_evaluation
from checkpoint.format.errors import IncompleteError, StoreError
from checkpoint.format.hashing import block_digests, digest
from checkpoint.format.manifest import Manifest, parse_manifest
from checkpoint.format.names import DCP_METADATA, MANIFEST, CheckpointId
from checkpoint.format.part_index import DataFile
from checkpoint.format.receipts import FileRecord
from checkpoint.kept import data_files, metadata_file
from checkpoint.load import load_index
from checkpoint.retention import RetentionPolicy, clean_up_run, outdated, recent_catalog
from checkpoint.storage.atomic_file import fsync_folder
from checkpoint.storage.holding_marks import HOLDINGS, stored_marks, write_marks
from checkpoint.storage.store import Store
from orchestrator.run.mirror.disks import ANSWER_S, FAILURES, Disk, OwnDisk, ask_all, results

FILES_AT_ONCE = 4
"""Only so many data files are in memory. Each has about 16 MB."""


@dataclass(frozen=True)
class Source:
    """The copies that one disk has of one launch."""

    disk: Disk
    copies: Copies


def find_sources(origins: Sequence[str], nodes: Iterable[Disk], name: str = "") -> list[Source]:
    """Return the copies in these folders of the driver, and all on the nodes that answer: of one launch, or of all."""
    own = OwnDisk()
    found = ask_all([own], shared_copies, origins, name) | ask_all(nodes, private_copies, name)
    return [Source(disk, copies) for disk, listed in found.items() for copies in listed]


class LaunchCopies:
    """The checkpoints of one launch, as its sources have listed them. A disk that fails once is not asked again.

    Args:
        sources: have the same `checkpoint.copies`.
        origin: the driver's folder. Nobody else may write checkpoints to it meanwhile.
        progress: called with the size of each file that has arrived, in any thread.
    """

    def __init__(self, sources: Sequence[Source], origin: str, progress: Callable[[int], None]) -> None:
        self.name = sources[0].copies.name if sources else ""
        self.origin = origin
        self._sources = sources
        self.store = Store.open(origin)
        self._progress = progress
        self._failed: set[Disk] = set()
        self._files = frozenset[str]().union(*(source.copies.files for source in sources))
        folders = (path.removesuffix(f"/{MANIFEST}") for path in self._files if path.endswith(f"/{MANIFEST}"))
        self.ids = sorted(filter(None, map(CheckpointId.parse, folders)), reverse=True)
        """The checkpoints that have a manifest, the newest first."""

    def manifest(self, id: CheckpointId) -> Manifest | None:
        """Return the manifest of a checkpoint; None if no good copy can be had."""
        for data in self._contents(id.manifest):
            with contextlib.suppress(ValueError):
                return parse_manifest(data)
        return None

    def newest(self) -> Manifest | None:
        """Return the newest manifest."""
        return next(filter(None, map(self.manifest, self.ids)), None)

    def newest_whole(self) -> Manifest | None:
        """Return the manifest of the newest checkpoint of which all files can be had. Raises StoreError."""
        manifests = map(self.manifest, self.ids)
        return next((manifest for manifest in manifests if manifest is not None and self._is_whole(manifest)), None)

    def is_overtaken(self) -> bool:
        """Whether a later run has got further in the store, without knowing of these copies. Raises StoreError.

        The copies may then have a higher timeline, and would displace that run's model.
        """
        own = self.newest()
        stored = self._newest_stored()
        if own is None or stored is None:
            return False
        return stored.created > own.created and stored.id.commit >= own.id.commit

    def _newest_stored(self) -> Manifest | None:
        undamaged = (CheckpointState.GOOD, CheckpointState.DIVERGED)
        return next((entry.manifest for entry in catalog(self.store) if entry.state in undamaged), None)

    def bring(
        self, rules: CheckpointConfig, has_newer: Callable[[], bool] = lambda: False, *, deletes: bool = True
    ) -> list[Manifest]:
        """Copy the whole checkpoints that the store lacks and would keep, and return them. Raises StoreError.

        Args:
            rules: of the run's retention.
            has_newer: returns whether a newer checkpoint waits. Those that only `keep_last` keeps are then left out.
            deletes: whether the rules also delete older checkpoints of the store.
        """
        store = self.store
        # Marks record which layers each participant has held; see `site_shares.py`.
        marks = {path.rpartition("/")[2] for path in self._files if path.startswith(f"{HOLDINGS}/")}
        write_marks(store, sorted(marks - stored_marks(store)))
        policy = RetentionPolicy.of(rules)
        lacking = [id for id in self.ids if not store.exists(id.manifest) or inspect(store, id).problems]
        whole = [
            manifest for manifest in map(self.manifest, lacking) if manifest is not None and self._is_whole(manifest)
        ]
        brought: list[Manifest] = []
        for manifest in whole:
            entries = [entry for entry in recent_catalog(store, policy) if entry.id != manifest.id]
            entries.append(CatalogEntry(manifest.id, CheckpointState.GOOD, manifest))
            keep_last = 1 if brought and has_newer() else policy.keep_last
            is_outdated = manifest.id in outdated(entries, replace(policy, keep_last=keep_last), time.time())
            if is_outdated and manifest.id not in spared_for_evaluation(store, entries, rules):
                continue
            try:
                self._copy(manifest)
            except IncompleteError:  # a node has gone meanwhile, so an older checkpoint is the newest whole one
                continue
            finally:
                self._call_all(pin, "")
            brought.append(manifest)
            if deletes:
                self._clean_up(rules, manifest)
        return brought

    def _is_whole(self, manifest: Manifest) -> bool:
        """Whether each data file is on a node, or has arrived before its node was lost."""
        id = manifest.id
        paths = {
            path for stage in manifest.stages for part in stage.parts for path in data_files(id, stage.stage, part)
        }
        return not paths - self._files - self.store.files(id.folder).keys()

    def _clean_up(self, rules: CheckpointConfig, brought: Manifest) -> None:
        """Delete older checkpoints that can no longer be completed, and those that the retention rules do not keep."""
        store = self.store
        with contextlib.suppress(StoreError):  # the next checkpoint tries again
            for id in checkpoint_ids(store):
                if id < brought.id and id not in self.ids and not store.exists(id.manifest):
                    store.delete_folder(id.folder)
            clean_up_run(store, rules, brought.run, time.time(), ())

    def _copy(self, manifest: Manifest) -> None:
        """Copy one checkpoint, its manifest last. Raises IncompleteError if a file cannot be had, and StoreError.

        The manifest has the hash of each stage's index files, and each index has the hashes of its data files. So the
        indexes are copied first, and verify the data. `pin` keeps the nodes from deleting the checkpoint meanwhile.
        """
        store = self.store
        id = manifest.id
        self._call_all(pin, id.folder)
        store.delete([id.manifest])
        verifiers: dict[str, Callable[[bytes], bool]] = {}
        for stage in manifest.stages:
            folder = id.stage(stage.stage)
            if stage.dcp is not None:
                kept = f"{folder}/{metadata_file(stage.dcp, kept=True)}"
                self._copy_file(kept, f"{folder}/{DCP_METADATA}", partial(_has_hash, stage.dcp))
            for part in stage.parts:
                path = f"{folder}/{part.index_file}"
                self._copy_file(path, path, partial(_has_hash, part.index))
                index = load_index(store, id, stage.stage, part)
                for path, file in zip(data_files(id, stage.stage, part), index.files, strict=True):
                    verifiers[path] = partial(_has_blocks, file, index.block_bytes)
        threads = ThreadPoolExecutor(FILES_AT_ONCE, thread_name_prefix="mirror")
        try:
            # Sorted by the files' numbers, so that all nodes are read at once.
            paths = sorted(verifiers, key=lambda path: path.rpartition("-")[2])
            list(threads.map(self._take_data, paths, map(verifiers.__getitem__, paths)))
        finally:
            threads.shutdown(cancel_futures=True)
        if missing := missing_files(store, manifest):
            raise IncompleteError(missing[0])
        store.put(id.manifest, manifest.to_bytes())

    def _take_data(self, path: str, is_right: Callable[[bytes], bool]) -> None:
        if not self._link(path):
            self._copy_file(path, path, is_right)

    def _link(self, path: str) -> bool:
        """Hard-link a file from the store's own disk, and return success. Its participant has verified it there."""
        target = Path(self.store.local_path(path))
        for source in self._sources:
            if not isinstance(source.disk, OwnDisk):
                continue
            for file in files_of(source.copies.folder, path):
                with contextlib.suppress(OSError):  # it is there already, or the file system has no hard links
                    os.link(file, target)
                    fsync_folder(target.parent)
                    self._progress(target.stat().st_size)
                    return True
        return False

    def _copy_file(self, path: str, target: str, is_right: Callable[[bytes], bool]) -> None:
        """Store the first copy of `path` that `is_right` accepts as `target`. Raises IncompleteError, StoreError.

        A good file that an earlier attempt has brought is kept.
        """
        if self.store.exists(target) and is_right(data := self.store.fetch(target)):
            self._progress(len(data))
            return
        for data in self._contents(path):
            if is_right(data):
                self.store.put(target, data)
                self._progress(len(data))
                return
        raise IncompleteError(f"no node has a good copy of {path}.")

    def _contents(self, path: str) -> Iterator[bytes]:
        """Yield the content of each copy of a file."""
        for source in self._sources:
            if path not in source.copies.files:
                continue
            for number in itertools.count():
                if source.disk in self._failed:
                    break
                try:
                    data = source.disk.submit(read_copy, source.copies.folder, path, number).result(ANSWER_S)
                except FAILURES:
                    self._failed.add(source.disk)
                    break
                if data is None:
                    break
                yield data

    def _call_all(self, function: Callable[..., None], *arguments: str) -> None:
        """Call a function on the folder of each source, and mark the disks that do not answer as failed."""
        sources = [source for source in self._sources if source.disk not in self._failed]
        done = results({source: source.disk.submit(function, source.copies.folder, *arguments) for source in sources})
        self._failed |= {source.disk for source in sources if source not in done}

    def delete_if_replaced(self) -> None:
        """Delete the copies, unless they have a manifest that is newer than the store's. Raises StoreError.

        The files that such a newer checkpoint lacks may be on a node that is away.
        """
        stored = self._newest_stored()
        if not self.ids or (stored is not None and self.ids[0] <= stored.id):
            self.delete()

    def delete(self) -> None:
        """Delete the copies on the disks that answer."""
        self._call_all(delete)


def _has_hash(record: FileRecord, data: bytes) -> bool:
    return digest(data) == record.digest


def _has_blocks(file: DataFile, block_bytes: int, data: bytes) -> bool:
    return block_digests(data, block_bytes) == tuple(file.blocks)
