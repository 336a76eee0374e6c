"""Manages one member's folder of checkpoints, in a run whose members keep them on their own disks.

`KeepingDriver` calls it from a thread. `scan` verifies files against their hashes, and only verified files are
*listed*, which offers them to other members. `add` writes a received copy, and the last methods delete what is no
longer needed. A *doubted* file is a listed one that is due to be verified again. A checkpoint that the run has *named*
is one whose manifest's hash was decided or announced.

Small files are verified before data files, since they have the hashes of the data:

    t0000-c0000000050/manifest.json                          has the hash of each index
    t0000-c0000000050/stage-0001/p0000-WRITER.index.json     has the hashes of one part's data files
    t0000-c0000000050/stage-0001/p0000-WRITER-00000.distcp   data, listed only after its index

A club's folder also has proofs, mail and the chunks of its members' texts. A file's `Place` is what its path tells:
kind, checkpoint, stage and part. A `Blob` is a file's size and hash.
"""

from __future__ import annotations

import contextlib
import errno
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from actors.keeping.folder_tree import FolderTree
from actors.keeping.listing import HANDED_OVER, MAX_FILE_BYTES, Blob, Files, Kind, Place, Snapshot, place_of
from checkpoint.catalog import CheckpointState, catalog, checkpoint_ids
from checkpoint.format.errors import StoreError
from checkpoint.format.hashing import block_digests
from checkpoint.format.manifest import Manifest, parse_manifest
from checkpoint.format.names import CheckpointId
from checkpoint.format.part_index import PartIndex, parse_index
from checkpoint.retention import RetentionPolicy, clean_up
from checkpoint.storage.bundles import TEXTS
from checkpoint.storage.store import TEMPORARY_PREFIX, Store

SCAN_BYTES = 512 << 20
"""The data that one scan verifies. After a restart, small files are thus listed long before all data is read."""
_ABANDONED_S = 600.0
"""A temporary file that has not changed for this long was left by a killed writer. Other processes write here, too."""


@dataclass(frozen=True)
class Spared:
    """The checkpoints to spare when making room. `KeptFolder.replaced` derives from it what may be deleted."""

    whole: CheckpointId | None
    """The newest checkpoint of the run of which the members that are present have every file."""
    live: Collection[CheckpointId]
    """The checkpoints that stay in any case."""
    first_timeline: int = 0
    """The first timeline of the run. Checkpoints of earlier timelines were written by other runs."""
    resumed: CheckpointId | None = None
    """The checkpoint with which the run has begun."""
    abandoned: Collection[CheckpointId] = ()
    """The checkpoints past which a club had rolled back before this run. They are deleted like the run's own."""

    def continues(self, id: CheckpointId) -> bool:
        """Whether a checkpoint is the run's own, or one that has led to its beginning."""
        return id.timeline >= self.first_timeline or (self.resumed is not None and id <= self.resumed)


class KeptFolder:
    """This member's copies of the checkpoints. It blocks, is not thread-safe, and raises StoreError and OSError.

    Args:
        url: of the folder.
        quota: the bytes that it may take; 0 for half of the room that the disk has for it.
        pinned: the folders of the club's finished versions. Like the members' files, they seldom change.
    """

    def __init__(self, url: str, quota: int, pinned: Collection[str] = ()) -> None:
        self.store = Store.open(url)
        self.path = Path(url)
        self._quota = quota
        finished = {f"{folder}/" for folder in pinned}
        self._tree = FolderTree(
            self.path, lambda path: path in finished or (path.count("/") == 2 and path.startswith(f"{TEXTS}/"))
        )
        self.files: dict[str, Blob] = {}
        """The files that this process has verified."""
        self._snapshot = Snapshot(self.files)
        self._touched: set[str] = set()
        """The paths of `files` that were set or deleted since that snapshot."""
        self.damaged: list[str] = []
        """The files that were deleted because they were wrong. The caller reports them, and empties the list."""
        self._manifests: dict[CheckpointId, tuple[Manifest, str]] = {}
        """Checkpoint -> its manifest and that manifest's hash."""
        self._scanned: object = None
        """What the last scan has found, if it left nothing to do."""
        self._index: tuple[Blob, PartIndex] | None = None
        self._doubted: set[str] = set()
        """The listed files that are to be read again."""
        self._unread: set[str] | None = None
        """The data files that earlier processes have left, and that no scan has read yet. None before the first."""

    @property
    def manifests(self) -> dict[CheckpointId, Manifest]:
        """The manifests that the last scan has verified."""
        return {id: manifest for id, (manifest, _) in self._manifests.items() if id.manifest in self.files}

    @property
    def unread(self) -> frozenset[str]:
        """The data files that were here at the start, and still wait to be verified."""
        return frozenset(self._unread or ())

    @property
    def listing(self) -> Files:
        """A copy of `files` that nobody changes. It is the same object for as long as they stay the same."""
        return self._listed()

    def _listed(self) -> Snapshot:
        if self._touched:
            self._snapshot = Snapshot(self.files, self._snapshot, self._touched)
            self._touched = set()
        return self._snapshot

    def _unlist(self, path: str) -> None:
        self.files.pop(path, None)
        self._touched.add(path)

    def doubt(self, paths: Collection[str]) -> None:
        """Let the next scans read these files again, and delete those that have changed."""
        self._doubted |= self.files.keys() & paths

    def scan(
        self,
        named: Mapping[CheckpointId, str],
        needed: Collection[tuple[CheckpointId, int]] = (),
        *,
        is_disk_busy: bool = False,
    ) -> None:
        """Verify new files and doubted ones.

        Args:
            named: the hashes of the run's manifests, which overrule the disk.
            needed: the checkpoints and stages that this member is to load. They come before all older files.
            is_disk_busy: leave the data of earlier processes for a later scan.
        """
        budget = self._verify_again(SCAN_BYTES)
        self._tree.scan()
        state = self._tree.changes, dict(named)
        if state == self._scanned:
            return
        paths = self._tree.paths
        unlisted = paths.difference(self.files)
        if len(paths) - len(unlisted) < len(self.files):  # some are gone
            for path in self.files.keys() - paths:
                self._unlist(path)
        listed = len(self.files)
        places = {path: place for path in unlisted if (place := place_of(path)) is not None}
        # First the small files: by kind, and within a kind the newest checkpoint first.
        new = sorted(sorted(places, reverse=True), key=lambda path: places[path].kind)
        budget = self._verify_new({path: places[path] for path in new if places[path].kind is not Kind.DATA}, budget)
        self._manifests = {id: entry for id, entry in self._manifests.items() if id.manifest in self.files}
        # Then delete what contradicts the manifests, up to the newest that the run has named. Data files come last.
        for id, (manifest, digest) in self._manifests.items():
            if id in named or (named and id < max(named)):
                self._follow(manifest, digest, named.get(id, digest))
        data = {path: places[path] for path in new if places[path].kind is Kind.DATA}
        self._verify_data(data, needed, budget, is_disk_busy=is_disk_busy)
        self._delete_abandoned(unlisted - places.keys())
        # If every new file was listed, the next scan can be skipped until the folder or `named` changes.
        self._scanned = state if len(self.files) == listed + len(places) else None

    def _verify_data(
        self,
        data: Mapping[str, Place],
        needed: Collection[tuple[CheckpointId, int]],
        budget: int,
        *,
        is_disk_busy: bool,
    ) -> None:
        """Verify new data files within a budget of bytes, the most urgent first.

        Files that were just written or are needed come first, since somebody waits for them. The rest may take an
        hour.
        """
        unread = self._unread = set(data) if self._unread is None else self._unread & data.keys()
        checkpoints = {id for id, _ in needed}

        def urgency(path: str) -> tuple[bool, bool, bool]:
            place = data[path]
            return path in unread, (place.checkpoint, place.stage) not in needed, place.checkpoint not in checkpoints

        for path in sorted(data, key=urgency):
            if budget <= 0 or (is_disk_busy and path in unread):
                return
            if f"{data[path].part}.index.json" in self.files:
                unread.discard(path)
                budget = self._verify_new({path: data[path]}, budget)

    def _delete_abandoned(self, paths: Collection[str]) -> None:
        for path in paths:
            if path.rpartition("/")[2].startswith(TEMPORARY_PREFIX):
                with contextlib.suppress(OSError):  # its writer may just have renamed it
                    if time.time() - (self.path / path).stat().st_mtime > _ABANDONED_S:
                        (self.path / path).unlink()

    def _verify_new(self, places: Mapping[str, Place], budget: int) -> int:
        """Verify files until they exceed a budget of bytes, and return what is left of it."""
        for path, place in places.items():
            if budget > 0 and (data := self._read(path)) is not None:
                budget -= len(data)
                self._note(path, place, data)
        return budget

    def _verify_again(self, budget: int) -> int:
        """Verify doubted files until they exceed a budget of bytes, and return what is left of it."""
        while self._doubted and budget > 0:
            self._doubted.remove(path := max(self._doubted))
            if path in self.files and (data := self._read(path)) is not None:
                budget -= len(data)
                if Blob.of(data) != self.files[path]:  # it is judged like a new one: a part may be written again
                    self._judge_again(path)
        return budget

    def _judge_again(self, path: str) -> None:
        """Unlist a changed checkpoint file, so that the next scan verifies it as new. Delete any other changed file."""
        place = place_of(path)
        if place is not None and place.kind in (Kind.DATA, Kind.INDEX, Kind.MANIFEST):
            self._unlist(path)
        else:
            self._discard(path)
        self._scanned = None

    def _read(self, path: str) -> bytes | None:
        """Return a file's content; None if it is gone. One with a bad sector is deleted, so that it is fetched anew."""
        try:
            return (self.path / path).read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            self._discard(path)
            return None

    def _note(self, path: str, place: Place, data: bytes) -> None:
        """List a file if its content is valid for its kind, and delete it as damaged otherwise."""
        try:
            if place.kind is Kind.DATA:
                self._verify(path, place, data)
            elif place.kind is Kind.INDEX:
                parse_index(data)
            elif place.kind is Kind.TEXT and not path.endswith(Blob.of(data).digest.hex()):
                raise ValueError("it does not have the hash in its name")
            elif place.kind is Kind.MANIFEST and place.checkpoint is not None:
                manifest = parse_manifest(data)
                self._manifests[place.checkpoint] = replace(manifest, id=place.checkpoint), manifest.digest
        except ValueError, IndexError:
            # A data file that fails against a wrong index may itself be good, so it stays on the disk.
            if place.kind is not Kind.DATA or f"{place.part}.index.json" not in self._wrong_indexes(place.checkpoint):
                self._discard(path)
        else:
            if len(data) <= MAX_FILE_BYTES:
                self.files[path] = Blob.of(data)
                self._touched.add(path)

    def _verify(self, path: str, place: Place, data: bytes) -> None:
        name = f"{place.part}.index.json"
        if self._index is None or self._index[0] != self.files[name]:
            self._index = self.files[name], parse_index((self.path / name).read_bytes())
        index = self._index[1]
        number = int(path.removesuffix(".distcp").rpartition("-")[2])
        if block_digests(data, index.block_bytes) != tuple(index.files[number].blocks):
            raise ValueError("it does not have the hashes of its index")

    def _follow(self, manifest: Manifest, digest: str, named: str) -> None:
        """Delete a manifest that is not the one the run names, or else the indexes that contradict it.

        Two members may each have written a manifest of the same parts, and all have to keep the same one.
        """
        if digest != named:
            self.store.delete([manifest.id.manifest])
            self._unlist(manifest.id.manifest)
            return
        for path in self._wrong_indexes(manifest.id):
            self._discard(path)
            stem = path.removesuffix(".index.json")
            for name in [listed for listed in self.files if listed.startswith(stem)]:
                self._unlist(name)

    def _wrong_indexes(self, id: CheckpointId | None) -> list[str]:
        """Return the listed indexes whose hashes differ from those in the checkpoint's manifest."""
        if id is None or id not in self._manifests:
            return []
        stages = self._manifests[id][0].stages
        named = {
            f"{id.stage(stage.stage)}/{part.index_file}": part.index.digest for stage in stages for part in stage.parts
        }
        return [
            path for path, digest in named.items() if path in self.files and self.files[path].digest.hex() != digest
        ]

    def _discard(self, path: str) -> None:
        self._tree.expect(path)
        self.store.delete([path])
        self._unlist(path)
        self.damaged.append(path)

    def room(self) -> int:
        """Return how many more bytes the folder may take."""
        used = self._listed().total_bytes
        free = self.store.free_bytes()
        free = 1 << 60 if free is None else free  # unknown counts as unlimited
        return min(free, (self._quota or (free + used) // 2) - used)

    def add(self, path: str, data: bytes, *, within_quota: bool) -> None:
        """Write a copy to the disk. The next scan verifies it."""
        if within_quota and len(data) > self.room():
            limit = "what limits.disk_gb allows" if self._quota else "half of its free disk"
            raise StoreError(f"checkpoints would take more than {limit}")
        self._scanned = None
        self._tree.expect(path)
        self.store.create(path, data)

    def drop(self, paths: Collection[str]) -> None:
        """Delete small files, and the folders of answers that this empties."""
        self.store.delete(paths)
        for path in paths:
            self._unlist(path)
            if path.count("/") > 2:
                with contextlib.suppress(OSError):  # it has further files
                    (self.path / path).parent.rmdir()

    def mark_handed_over(self, *, is_done: bool) -> None:
        """Write or delete the marker by which a leaving member's command learns that others have its files.

        It is written only if the last scan has listed every file, since `is_done` covers only listed ones.
        """
        if is_done and self._scanned is not None:
            self.store.create(HANDED_OVER, b"1")
        else:
            self.store.delete([HANDED_OVER])

    # Making room

    def replaced(self, spared: Spared) -> set[CheckpointId]:
        """Return the checkpoints whose data may be deleted: a newer one of the same lineage is whole on the disks.

        A manifest alone replaces nothing, since the disks that had its data may be lost.
        """
        older = (id for id in checkpoint_ids(self.store) if spared.whole is not None and id < spared.whole)
        return {id for id in older if (spared.continues(id) or id in spared.abandoned) and id not in spared.live}

    def good(self) -> list[CheckpointId]:
        """Return the checkpoints that have all their small files here and have not diverged, the newest first."""
        return [entry.id for entry in catalog(self.store) if entry.state is CheckpointState.GOOD]

    def tidy(self, policy: RetentionPolicy, spared: Spared) -> None:
        """Delete the replaced checkpoints that the policy does not keep."""
        if replaced := self.replaced(spared):
            for id in replaced:
                if not self.store.exists(id.manifest):
                    self.store.delete_folder(id.folder)
            clean_up(self.store, policy, time.time(), busy=set(checkpoint_ids(self.store)) - replaced)

    def drop_data(self, spared: Spared) -> None:
        """Delete the data files of all replaced checkpoints, but for the last one before the run has diverged."""
        replaced = self.replaced(spared)
        if replaced and spared.whole is not None:
            replaced -= set([id for id in self.good() if id <= spared.whole][:1])
        for path in list(self.files):
            place = place_of(path)
            if place is not None and place.kind is Kind.DATA and place.checkpoint in replaced:
                self.store.delete([path])
                self._unlist(path)

    def drop_attempts(self, spared: Spared, completed: Collection[CheckpointId], *, goes_on: bool = False) -> None:
        """Delete what the run has begun to write and has given up, so that failed attempts do not fill the disk.

        Args:
            spared: as for `replaced`.
            completed: the checkpoints that the run has named, or of which a member that is present has a manifest.
            goes_on: whether the run trains on. It then needs room for its next checkpoint, so the attempts since
                the last completed one go even if none is whole.
        """
        for id in checkpoint_ids(self.store):
            if completed and spared.whole is None and not (goes_on and id > max(completed)):
                continue  # a member that is away may have the manifest of the only whole one
            is_given_up = id not in spared.live and id not in completed and any(id < live_id for live_id in spared.live)
            if is_given_up and id.timeline >= spared.first_timeline and not self.store.exists(id.manifest):
                self.store.delete_folder(id.folder)
