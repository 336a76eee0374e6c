"""Files that one member of a club offers to others, beside the checkpoints on the members' disks.

A *bundle* is a set of named files, identified by a hash. The files are cut into *pieces*, which the participants copy
among the members' folders. A member asks for a bundle by writing a *wish* into its own folder.

    texts/<bundle>/<hash>    a piece, named by its hash. The one named like the bundle lists the files and their pieces
    wishes/text-<bundle>     this member keeps the bundle, and fetches the pieces that it lacks

A piece is fetched whole or not at all, so a transfer that was cut off goes on with the next one.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from blake3 import blake3
from pydantic import TypeAdapter

from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.store import Store

TEXTS = "texts"
WISH = "wishes/text-"
PIECE_BYTES = 4 << 20
HASH = "[0-9a-f]{64}"
_FILE_NAME = re.compile(r"\w[\w.-]{0,199}", re.ASCII)
_INDEX = TypeAdapter(dict[str, list[str]])


@dataclass(frozen=True)
class Bundle:
    """Identifies a set of files by the hash of their index. Its methods raise StoreError."""

    digest: str
    size: int
    """The bytes of all its files."""

    def __post_init__(self) -> None:
        if not re.fullmatch(HASH, self.digest) or self.size < 0:
            raise ValueError("it names no bundle")

    @staticmethod
    def offer(store: Store, files: Mapping[str, Path | bytes]) -> Bundle:
        """Put files into a member's store, by their names. `keep_only` decides how long they stay. Raises OSError."""
        index = {
            name: [blake3(piece).hexdigest() for piece in _pieces(source)] for name, source in sorted(files.items())
        }
        listed = json.dumps(index).encode()
        bundle = Bundle(blake3(listed).hexdigest(), size_of(files))
        for content in (*files.values(), listed):
            for piece in _pieces(content):
                store.create(bundle._path(blake3(piece).hexdigest()), piece)
        return bundle

    def _path(self, piece: str) -> str:
        return f"{TEXTS}/{self.digest}/{piece}"

    def wish(self, store: Store) -> None:
        """Ask this member's participant to fetch the bundle."""
        store.create(WISH + self.digest, b"1")

    def arrived(self, store: Store) -> float:
        """Return the fraction of the bundle that this store has. It is 1 only when all pieces are there."""
        sizes = {path: info.size for path, info in store.files(f"{TEXTS}/{self.digest}").items()}
        index = self._index(store)
        pieces = [self._path(piece) for of_file in index.values() for piece in of_file]
        if index and all(path in sizes for path in pieces):
            return 1.0
        return min(0.99, sum(sizes.get(path, 0) for path in pieces) / max(1, self.size))

    def _index(self, store: Store) -> dict[str, list[str]]:
        """Return file name -> hashes of its pieces; empty if the index is missing, invalid, or too long for `size`."""
        try:
            index = _INDEX.validate_json(self._read(store, self.digest))
        except FileNotFoundError, ValueError:
            return {}
        pieces = [piece for of_file in index.values() for piece in of_file]
        is_plain = all(map(_FILE_NAME.fullmatch, index)) and all(re.fullmatch(HASH, piece) for piece in pieces)
        return index if is_plain and len(pieces) <= self.size // PIECE_BYTES + len(index) else {}

    def _read(self, store: Store, piece: str) -> bytes:
        data = store.read(self._path(piece), 0, PIECE_BYTES)
        if blake3(data).hexdigest() != piece:
            store.delete([self._path(piece)])  # so that it is fetched again
            raise FileNotFoundError(self._path(piece))
        return data

    def unpack(self, store: Store, folder: Path) -> bool:
        """Write its files into a folder, which exists only once it is complete. Return whether it does.

        Raises OSError.
        """
        if folder.exists() or self.arrived(store) < 1:
            return folder.exists()
        draft = folder.with_name(f".{folder.name}.part")
        draft.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            for name, pieces in self._index(store).items():
                with atomic_write(draft / name) as file:
                    for piece in pieces:
                        file.write(self._read(store, piece))
        except FileNotFoundError:
            return folder.exists()  # another process may have been faster
        draft.rename(folder)
        return True


def size_of(files: Mapping[str, Path | bytes]) -> int:
    """Return the bytes of a bundle of these files. Raises OSError."""
    return sum(len(content) if isinstance(content, bytes) else content.stat().st_size for content in files.values())


def keep_only(store: Store, bundles: Collection[Bundle]) -> None:
    """Wish for these bundles, and delete all others from this member's store. Raises StoreError."""
    kept = {bundle.digest for bundle in bundles}
    wished = {path.removeprefix(WISH) for path in store.files(WISH.partition("/")[0]) if path.startswith(WISH)}
    for digest in wished - kept:  # one that is being offered has no wish yet
        store.delete_folder(f"{TEXTS}/{digest}")
        store.delete([WISH + digest])
    for bundle in bundles:
        if bundle.digest not in wished:
            bundle.wish(store)


def _pieces(content: Path | bytes) -> Iterator[bytes]:
    if isinstance(content, bytes):
        yield from (content[at : at + PIECE_BYTES] for at in range(0, len(content), PIECE_BYTES))
        return
    with content.open("rb") as file:
        yield from iter(partial(file.read, PIECE_BYTES), b"")
