"""A member's folder of a store that members keep: verifies and lists its files, takes copies, and makes room."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from actors.keeping.listing import MAX_FILE_BYTES, Blob, Kind, Place, place_of
from checkpoint.catalog import CheckpointState, checkpoint_ids, inspect
from checkpoint.format.errors import StoreError
from checkpoint.format.hashing import block_digests
from checkpoint.format.manifest import Manifest, parse_manifest
from checkpoint.format.names import CheckpointId
from checkpoint.format.part_index import PartIndex, parse_index
from checkpoint.retention import RetentionPolicy, clean_up
from checkpoint.storage.store import Store

SCAN_BYTES = 512 << 20
"""The data that one scan verifies. After a restart, small files are thus listed long before all data is read."""


class KeptFolder:
    """All calls block, and only one runs at a time. They raise StoreError and OSError.

    Args:
        url: of the folder.
        quota: the bytes that it may take; 0 for half of the room that the disk has for it.
    """

    def __init__(self, url: str, quota: int) -> None:
        self.store, self.path, self._quota = Store.open(url), Path(url), quota
        self.files: dict[str, Blob] = {}
        """Those that this process has verified."""
        self.damaged: list[str] = []
        """The files that were deleted because they were wrong. The caller reports them, and empties the list."""
        self._manifests: dict[CheckpointId, tuple[Manifest, str]] = {}
        """Each with its hash."""
        self._scanned: object = None
        """What the last scan has found, if it left nothing to do."""
        self._index: tuple[Blob, PartIndex] | None = None

    def scan(self, named: Mapping[CheckpointId, str]) -> None:
        """Verify new files. `named` has the hashes of the run's own manifests, which overrule what is on the disk."""
        state = set(self._paths()), dict(named)
        if state == self._scanned:
            return
        found = {path: place for path in state[0] if (place := place_of(path)) is not None}
        self.files = {path: blob for path, blob in self.files.items() if path in found}
        budget = SCAN_BYTES
        for path in sorted(sorted(found.keys() - self.files.keys(), reverse=True), key=lambda one: found[one].kind):
            place = found[path]
            if budget > 0 and (place.kind is not Kind.DATA or f"{place.part}.index.json" in self.files):
                with contextlib.suppress(FileNotFoundError):
                    data = (self.path / path).read_bytes()
                    budget -= len(data)
                    self._note(path, place, data)
        self._manifests = {id: one for id, one in self._manifests.items() if id.manifest in self.files}
        for id in named.keys() & self._manifests.keys():
            self._follow(*self._manifests[id], named[id])
        self._scanned = state if found.keys() == self.files.keys() else None

    def _paths(self) -> Iterator[str]:
        """Yield what `os.walk` would find, without its further system call for each folder."""
        root, folders = str(self.path), [""]
        while folders:
            below = folders.pop()
            with contextlib.suppress(OSError), os.scandir(f"{root}/{below}") as entries:  # it may have been deleted
                for entry in entries:
                    if not entry.is_dir():
                        yield below + entry.name
                    elif not entry.is_symlink():
                        folders.append(f"{below}{entry.name}/")

    def _note(self, path: str, place: Place, data: bytes) -> None:
        try:
            if place.kind is Kind.DATA:
                self._verify(path, place, data)
            elif place.kind is Kind.INDEX:
                parse_index(data)
            elif place.kind is Kind.MANIFEST and place.checkpoint is not None:
                manifest = parse_manifest(data)
                self._manifests[place.checkpoint] = replace(manifest, id=place.checkpoint), manifest.digest
        except (ValueError, IndexError):
            self._discard(path)
        else:
            if len(data) <= MAX_FILE_BYTES:
                self.files[path] = Blob.of(data)

    def _verify(self, path: str, place: Place, data: bytes) -> None:
        name = f"{place.part}.index.json"
        if self._index is None or self._index[0] != self.files[name]:
            self._index = self.files[name], parse_index((self.path / name).read_bytes())
        index, number = self._index[1], int(path.removesuffix(".distcp").rpartition("-")[2])
        if block_digests(data, index.block_bytes) != tuple(index.files[number].blocks):
            raise ValueError("it does not have the hashes of its index")

    def _follow(self, manifest: Manifest, digest: str, named: str) -> None:
        """Two members may each have written a manifest of the same parts. All keep the one that the run names."""
        if digest != named:
            self.store.delete([manifest.id.manifest])
            del self.files[manifest.id.manifest]
            return
        for stage in manifest.stages:
            for part in stage.parts:
                path = f"{manifest.id.stage(stage.stage)}/{part.index_file}"
                if path in self.files and self.files[path].digest.hex() != part.index.digest:
                    self._discard(path)
                    stem = path.removesuffix(".index.json")
                    self.files = {name: blob for name, blob in self.files.items() if not name.startswith(stem)}

    def _discard(self, path: str) -> None:
        self.store.delete([path])
        self.files.pop(path, None)
        self.damaged.append(path)

    def room(self) -> int:
        """Return how many more bytes the folder may take."""
        used, free = sum(blob.size for blob in self.files.values()), self.store.free_bytes()
        free = 1 << 60 if free is None else free
        return min(free, (self._quota or (free + used) // 2) - used)

    def add(self, path: str, data: bytes, *, within_quota: bool) -> None:
        """Write a copy to the disk. The next scan verifies it."""
        if within_quota and len(data) > self.room():
            limit = "what limits.disk_gb allows" if self._quota else "half of its free disk"
            raise StoreError(f"checkpoints would take more than {limit}")
        self._scanned = None
        self.store.create(path, data)

    def tidy(self, policy: RetentionPolicy, newest: CheckpointId | None, live: Collection[CheckpointId]) -> None:
        """Delete abandoned checkpoints. Delete old ones, too, if the `newest` of the run is complete here."""
        ids = checkpoint_ids(self.store)
        for id in ids:
            if id not in live and live and id < max(live) and not self.store.exists(id.manifest):
                self.store.delete_folder(id.folder)
        if newest is not None and inspect(self.store, newest).state is CheckpointState.GOOD:
            clean_up(self.store, policy, time.time(), busy={*live, *(id for id in ids if id >= newest)})

    def drop_data(self, newest: CheckpointId, live: Collection[CheckpointId]) -> None:
        """Delete the data files of the checkpoints before the `newest` that are not `live`."""
        for path in list(self.files):
            place = place_of(path)
            id = place.checkpoint if place is not None and place.kind is Kind.DATA else None
            if id is not None and id < newest and id not in live:
                self.store.delete([path])
                del self.files[path]
