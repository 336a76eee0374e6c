"""Describes the files in a member's checkpoint folder, in a form in which only changes have to travel.

Members that keep checkpoints on their own disks need to know who has which file. A *listing* maps names to hashes and
sizes. `Keeper` builds its own with `Listings`, and parses its peers' with `read_listing`.

A member announces the hash of its root listing. The root names each folder's listing by its hash, and those name the
files by theirs. All three are fetched by hash, so a folder that is the same at two members costs nothing.

    FilesKept:       Blob of the root listing
    root listing:    {"t0000-c0000000120": Blob, "t0000-c0000000120/stage-0002": Blob, ...}
    folder listing:  {"t0000-c0000000120/stage-0002/p0001-ada.index.json": Blob, ...}
"""

from __future__ import annotations

import re
import weakref
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from typing import ClassVar, NamedTuple

import msgpack
from blake3 import blake3

from actors.steps.consensus.schema import Channel
from actors.unpacking import unpack_untrusted
from checkpoint.format.names import CheckpointId
from checkpoint.mailbox import ASKING, LOG, REACHED
from checkpoint.storage.bundles import HASH, TEXTS, WISH

# The largest file, and all listings of one member together: about 100,000 files.
MAX_FILE_BYTES = 256 << 20
MAX_LISTING_BYTES = 16 << 20

# Marker files. A member that leaves for good writes `LEAVING`. Its participant writes `HANDED_OVER` once other members
# have its files, and deletes it if that is no longer so.
LEAVING = "wishes/leaving"
HANDED_OVER = "handed-over"
DISK = "wishes/disk-"
"""Begins the marker that names the disk of a participant on a Ray cluster. Copies on one disk count as one."""


class Blob(NamedTuple):
    """The hash and size that identify the content of a file or a listing."""

    digest: bytes
    size: int

    @staticmethod
    def of(data: bytes) -> Blob:
        """Return the hash and size of these bytes."""
        return Blob(blake3(data).digest(), len(data))


Files = Mapping[str, Blob]
"""Files by their paths in the store."""


class Snapshot(dict[str, Blob]):
    """An unchanging copy of a folder's list of files at one moment. It is not the snapshot of a stage.

    `changed` has the paths that differ from the previous copy, so that nobody compares an old club's thousands of
    files.

    Args:
        files: the present ones, which are copied.
        before: the previous snapshot.
        touched: all paths that may have come, gone or changed since then.
    """

    def __init__(self, files: Files, before: Snapshot | None = None, touched: Collection[str] = ()) -> None:
        super().__init__(files)
        earlier: Files = {} if before is None else before
        self.before = None if before is None else weakref.ref(before)
        self.changed = {path for path in (files if before is None else touched) if files.get(path) != earlier.get(path)}
        added = sum(files[path].size for path in self.changed if path in files)
        removed = sum(earlier[path].size for path in self.changed if path in earlier)
        self.total_bytes: int = (0 if before is None else before.total_bytes) + added - removed


def changed_paths(files: Files, earlier: Files) -> Collection[str]:
    """Return the paths that have come, have gone, or have other content."""
    if isinstance(files, Snapshot) and files.before is not None and files.before() is earlier:
        return files.changed
    return {path for path, _ in files.items() ^ earlier.items()}


@dataclass(frozen=True)
class FilesKept:
    """Announces the root listing of what the sender has verified and synced. Sent to all after each change."""

    channel: ClassVar[Channel] = Channel.CONTROL

    digest: bytes
    size: int
    is_full: bool
    """The sender takes no more data files."""


class Kind(IntEnum):
    """What a file is. Small files are copied in this order, so that each finds those that it refers to."""

    TOKENIZER = 0
    RECORD = 1
    """A checkpoint's proof, a marker of the layers that a key was assigned (`holding_marks.py`), decisions,
    or torch's metadata of a stage."""
    INDEX = 2
    MANIFEST = 3
    MAIL = 4
    """A request for keys, an answer, or a file of the club's log."""
    DATA = 5
    WISH = 6
    """A file that says what its member needs, or that the member leaves for good. It is listed, but never copied."""
    TEXT = 7
    """A chunk of the files that one member offers to the others: see `Bundle` in `checkpoint/storage/bundles.py`."""


class Place(NamedTuple):
    """What a file's path tells: its kind, and the checkpoint, part and stage to which it belongs, if any."""

    kind: Kind
    checkpoint: CheckpointId | None
    part: str
    """For an index and its data files, the prefix that their paths share. For a text chunk, its bundle's hash."""
    stage: int


_NAME = r"\w[\w.-]{0,199}"
_ID = r"(?P<id>t\d{4}-c\d{10})"
_PART = rf"(?P<part>{_ID}/stage-(?P<stage>\d{{4}})/p\d{{4}}-[\w-]{{1,64}})"
# One example of each kind:
#   DATA       t0000-c0000000120/stage-0002/p0001-ada-00000.distcp
#   INDEX      t0000-c0000000120/stage-0002/p0001-ada.index.json
#   MANIFEST   t0000-c0000000120/manifest.json
#   RECORD     t0000-c0000000120/proof-<name>
#   MAIL       trust/requests/<name>
#   TOKENIZER  tokenizer.json
#   WISH       wishes/t0000-c0000000120
#   TEXT       texts/<hash of the bundle>/<hash of the chunk>
_PATHS = {
    Kind.DATA: rf"{_PART}-\d{{5}}\.distcp",
    Kind.INDEX: rf"{_PART}\.index\.json",
    Kind.MANIFEST: rf"{_ID}/manifest\.json",
    Kind.RECORD: rf"({_ID}/(proof-|stage-\d{{4}}/\.metadata-)|trust/runs/{_NAME}/|holdings/|records/){_NAME}",
    Kind.MAIL: rf"(trust/(requests|answers/{_NAME})|{LOG})/{_NAME}",
    Kind.TOKENIZER: r"tokenizer[\w.-]{0,20}\.json|conversations-\w{1,128}\.jinja",
    Kind.WISH: rf"wishes/{_ID}|{WISH}{HASH}|{LEAVING}|({REACHED}|{ASKING}|{DISK})[0-9a-f]{{1,20}}",
    Kind.TEXT: rf"{TEXTS}/(?P<bundle>{HASH})/{HASH}",
}


@lru_cache(maxsize=1 << 17)
def place_of(path: str) -> Place | None:
    """Return what a path is; None if a store has no such file. No other path of a peer ever reaches the disk."""
    for kind, pattern in _PATHS.items():
        if match := re.fullmatch(pattern, path, re.ASCII):
            groups = match.groupdict("")
            id = CheckpointId.parse(groups.get("id", ""))
            return Place(kind, id, groups.get("part") or groups.get("bundle", ""), int(groups.get("stage", -1)))
    return None


class Listings:
    """A member's listings. An update packs only those that change."""

    def __init__(self) -> None:
        self._files: Files = {}
        self._folders: dict[str, dict[str, Blob]] = {}
        self._packed: dict[str, tuple[Blob, bytes]] = {}

    def update(self, files: Files) -> tuple[Blob, dict[Blob, bytes]]:
        """Return the root listing, and the content of all listings. The caller no longer changes `files`."""
        paths = changed_paths(files, self._files)
        self._files = files
        for path in paths:
            entries = self._folders.setdefault(_listing_of(path), {})
            entries.pop(path, None)
            if path in files:
                entries[path] = files[path]
        for folder in set(map(_listing_of, paths)):
            if entries := self._folders[folder]:
                data = msgpack.packb(dict(sorted(entries.items())))
                self._packed[folder] = Blob.of(data), data
            else:
                del self._folders[folder], self._packed[folder]
        root = msgpack.packb({folder: self._packed[folder][0] for folder in sorted(self._packed)})
        return Blob.of(root), {Blob.of(root): root, **dict(self._packed.values())}


def listings(files: Files) -> tuple[Blob, dict[Blob, bytes]]:
    """Return the root listing, and the content of all listings."""
    return Listings().update(files)


def _listing_of(path: str) -> str:
    """Return the name of the listing that contains a path.

    Peers fetch the root listing after every change. To keep it small, bundles are grouped by their hash's first digit.
    """
    for prefix in (f"{TEXTS}/", WISH):
        if path.startswith(prefix):
            return path[: len(prefix) + 1]
    return "/".join(path.split("/")[:-1][:2])


def read_listing(data: bytes) -> Files:
    """Return the entries of a listing. Raises ValueError."""
    try:
        entries = {name: Blob(*entry) for name, entry in unpack_untrusted(data).items()}
    except TypeError, AttributeError, msgpack.exceptions.UnpackException:
        raise ValueError("it is no listing") from None
    for name, (digest, size) in entries.items():
        if (type(name), type(digest), type(size)) != (str, bytes, int) or not 0 <= size <= MAX_FILE_BYTES:
            raise ValueError("it has an impossible entry")
    return entries
