"""Copies the files of a club between two members' disks by calls, which need no run.

Keepers copy them among the participants of one run. A courier reaches whom they cannot: a host who gathers people, a
successor who waits for consent, and a member who is still in an earlier run. The caller does all the work: it compares
the listings, fetches what it lacks, and brings what the other one lacks. So only one of the two needs an open port.

Files are checked by their readers, as after any copy. No call replaces a file.
"""

from __future__ import annotations

import contextlib
import os
import threading
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Annotated

import msgpack
from blake3 import blake3
from pydantic import Field, TypeAdapter

from actors.keeping.folder_tree import FolderTree
from actors.keeping.listing import MAX_FILE_BYTES, Kind, place_of
from actors.unpacking import unpack_untrusted
from checkpoint.format.names import CheckpointId
from checkpoint.kept import WISHES
from checkpoint.mailbox import LOG, REACHED, is_past, reached_entry
from checkpoint.storage.bundles import WISH
from checkpoint.storage.store import Store

MAIL = b"mail\n"
"""The mark that begins a call, and its answer."""
PAYLOAD_BYTES = 384 << 10
"""The maximum size of the files or the listing in one call or answer. The rest of a frame is for their names."""
MAX_FILES = 256
MAX_CALLS = 32
"""The maximum number of calls in one visit, in each direction. The next visit goes on where it has ended."""
SPARE_BYTES = 64 << 20
"""No file is taken that would leave less of the disk."""
INCOMING = "incoming.tmp"
"""A folder beside the store. It has the beginning of one large file for each sender."""
_Count = Annotated[int, Field(ge=0, le=MAX_FILE_BYTES)]
Sizes = dict[str, int]
"""File sizes, by the path of a file."""


@dataclass(frozen=True)
class Piece:
    """Bytes of a file."""

    path: str
    size: _Count
    start: _Count
    data: bytes


@dataclass(frozen=True)
class Call:
    """What a courier asks and brings."""

    entry: int = 0
    """How far the caller's log has come."""
    is_whole: bool = False
    """Whether it is about all files, and not only those of the log."""
    hashes: Annotated[tuple[bytes, ...], Field(max_length=256)] = ()
    """The hashes of the parts of the caller's listing. The answer has the parts that differ, beginning with `first`."""
    first: _Count = 0
    wishes: Annotated[tuple[str, ...], Field(max_length=MAX_FILES)] = ()
    """The checkpoints that the caller needs."""
    wanted: Annotated[tuple[tuple[str, _Count], ...], Field(max_length=MAX_FILES)] = ()
    """Paths, each with the first byte that is missing."""
    pieces: Annotated[tuple[Piece, ...], Field(max_length=MAX_FILES)] = ()


@dataclass(frozen=True)
class Reply:
    """The answer to a `Call`."""

    entry: int = 0
    parts: tuple[tuple[int, list[str]], ...] = ()
    wishes: tuple[str, ...] = ()
    """The checkpoints whose data it wants, for itself or to pass them on."""
    pieces: tuple[Piece, ...] = ()
    partial: Sizes = field(default_factory=dict)
    """How much it has of the caller's large file."""


_CALL = TypeAdapter(Call)
_REPLY = TypeAdapter(Reply)


def read_call(request: bytes) -> Call:
    """Return the call in a request that begins with `MAIL`. Raises ValueError."""
    return _CALL.validate_python(_unpacked(request))


def _unpacked(data: bytes) -> object:
    try:
        return unpack_untrusted(data[len(MAIL) :]) if data.startswith(MAIL) else None
    except TypeError, msgpack.exceptions.UnpackException:
        raise ValueError("it is no mail") from None


def _parts(listing: Iterable[str], count: int) -> list[list[str]]:
    """Divide a listing by the hashes of its paths, so that a new file changes one small part."""
    parts: list[list[str]] = [[] for _ in range(count)]
    for path in sorted(listing):
        parts[zlib.crc32(path.encode()) % count].append(path)
    return parts


def _hash(part: list[str]) -> bytes:
    return blake3("\n".join(part).encode()).digest(6)


@lru_cache(maxsize=16)
def _tree_of(folder: Path) -> tuple[FolderTree, threading.Lock]:
    """Return what earlier calls have found in a store. An old club has a thousand folders, and few of them change."""
    return FolderTree(folder), threading.Lock()


class PostOffice:
    """One member's store, as couriers use it.

    Args:
        folder: of the store.
        removed: peer ids of former members. They may learn of their removal, but get no weights and no text.
    """

    def __init__(self, folder: Path, removed: Collection[str] = ()) -> None:
        self._folder = folder
        self._store = Store.open(str(folder))
        self._removed = removed

    def answer(self, peer_id: str, request: bytes, passed_on: Collection[str] = ()) -> bytes:
        """Return the answer to an authenticated member's call; nothing if it is malformed or the disk fails.

        Args:
            peer_id: of the caller.
            request: begins with `MAIL`.
            passed_on: checkpoints that other callers need. This member takes their data, too.
        """
        try:
            call = read_call(request)
            self.take(peer_id, call.pieces)
            wanted = (one for one in call.wanted if peer_id not in self._removed or not _is_large(one[0]))
            wishes = (*self.wishes(), *passed_on)[:MAX_FILES] if call.is_whole else ()
            reply = Reply(self.entry(), tuple(self._differing(call)), wishes, self.read(wanted), self.partial(peer_id))
            return MAIL + bytes(msgpack.packb(_REPLY.dump_python(reply)))
        except ValueError, OSError:  # the caller comes again
            return b""

    def _differing(self, call: Call) -> Iterator[tuple[int, list[str]]]:
        count = len(call.hashes)
        parts = _parts(self.listing(is_whole=call.is_whole), count) if count else []
        room = PAYLOAD_BYTES
        for number in ((call.first + step) % count for step in range(count)):
            size = sum(len(path) + 8 for path in parts[number])
            if size <= room and _hash(parts[number]) != call.hashes[number]:
                room -= size
                yield number, parts[number]

    def entry(self) -> int:
        """Return how far this member's log has come."""
        with contextlib.suppress(FileNotFoundError):
            prefix = REACHED.removeprefix(f"{WISHES}/")
            return reached_entry(
                f"{WISHES}/{one}" for one in os.listdir(self._folder / WISHES) if one.startswith(prefix)
            )
        return 0

    def wishes(self) -> list[str]:
        """Return the folders of the checkpoints that this member wishes for."""
        return [path.name for path in (self._folder / WISHES).glob("t*-c*")]

    def listing(self, *, is_whole: bool) -> set[str]:
        """Return the files of the log, or all."""
        below = "" if is_whole else f"{LOG}/"
        tree, lock = _tree_of(self._folder) if is_whole else (FolderTree(self._folder / below), threading.Lock())
        with lock:
            tree.scan()
            return {path for name in tree.paths if _is_carried(path := below + name) or path.startswith(WISH)}

    def read(self, wanted: Iterable[tuple[str, int]]) -> tuple[Piece, ...]:
        """Return as much of these files as one call carries. Only the first one may come in part. Raises OSError."""
        pieces: list[Piece] = []
        room = PAYLOAD_BYTES
        for path, start in wanted:
            if not _is_carried(path) or len(pieces) == MAX_FILES:
                continue
            with contextlib.suppress(FileNotFoundError), (self._folder / path).open("rb") as file:
                size = os.fstat(file.fileno()).st_size
                if start <= size <= MAX_FILE_BYTES and (size - start <= room or not pieces):
                    file.seek(start)
                    pieces.append(Piece(path, size, start, file.read(room)))
                    room -= len(pieces[-1].data)
        return tuple(pieces)

    def take(self, sender: str, pieces: Iterable[Piece]) -> None:
        """Store what has come. Raises OSError, StoreError."""
        for piece in pieces:
            free = self._store.free_bytes()
            has_room = free is None or not _is_large(piece.path) or free > 2 * piece.size + SPARE_BYTES
            if has_room and _is_carried(piece.path) and (data := self._joined(sender, piece)) is not None:
                self._store.create(piece.path, data)

    def _incoming(self, sender: str) -> Path:
        return self._folder.with_name(INCOMING) / blake3(sender.encode()).hexdigest(8)

    def _joined(self, sender: str, piece: Piece) -> bytes | None:
        """Return the whole file once its last piece has come."""
        if not piece.start and len(piece.data) == piece.size:
            return piece.data
        draft = self._incoming(sender)
        if piece.start and self.partial(sender) != {piece.path: piece.start}:
            return None
        draft.parent.mkdir(mode=0o700, exist_ok=True)
        with draft.open("ab" if piece.start else "wb") as file:
            file.write(piece.data if piece.start else f"{piece.path}\n".encode() + piece.data)
        if piece.start + len(piece.data) < piece.size:
            return None
        data = draft.read_bytes().partition(b"\n")[2]
        draft.unlink()
        return data if len(data) == piece.size else None

    def partial(self, sender: str) -> Sizes:
        """Return how much has come of a sender's large file. Raises OSError."""
        with contextlib.suppress(FileNotFoundError), self._incoming(sender).open("rb") as file:
            line = file.readline(1024)
            return {line.decode(errors="replace").rstrip(): os.fstat(file.fileno()).st_size - len(line)}
        return {}


def delete_partial(folder: Path, below: str) -> None:
    """Delete what has come of the files in one folder of the store `folder`. Raises OSError."""
    for draft in folder.with_name(INCOMING).glob("*"):
        with contextlib.suppress(FileNotFoundError), draft.open("rb") as file:
            if file.readline(1024).startswith(f"{below}/".encode()):
                draft.unlink()


def _is_carried(path: str) -> bool:
    """A chat template decides what the model is told, so only keepers copy it, and only from the host."""
    place = place_of(path)
    return place is not None and place.kind not in (Kind.TOKENIZER, Kind.WISH)


def _is_large(path: str) -> bool:
    place = place_of(path)
    return place is not None and place.kind in (Kind.DATA, Kind.TEXT)


@dataclass(frozen=True)
class Needs:
    """What one side of a visit takes."""

    entry: int
    checkpoints: Collection[CheckpointId] = ()
    """The checkpoints whose small files it takes."""
    wishes: Collection[str] = ()
    """The folders of the checkpoints whose data it takes."""
    bundles: Collection[str] = ()
    """The wishes for the bundles that it takes."""

    def lacking(self, offered: Iterable[str], own: Collection[str]) -> list[str]:
        """Return the paths to copy, in an order in which each file finds those that it refers to."""
        places = {path: place for path in offered if path not in own and (place := place_of(path)) is not None}
        wanted = []
        for path, place in places.items():
            id = place.checkpoint
            if place.kind is Kind.MAIL:  # participants ask for their keys within their run
                is_wanted = not is_past(path, self.entry, asking=())
            elif place.kind is Kind.TEXT:
                is_wanted = WISH + place.part in self.bundles
            elif id is not None:
                is_wanted = id.folder in self.wishes or (place.kind is not Kind.DATA and id in self.checkpoints)
            else:
                is_wanted = place.kind is Kind.RECORD
            wanted += [path] * is_wanted
        return sorted(wanted, key=lambda path: (not path.startswith(LOG), places[path].kind, path))


def visit(
    own: PostOffice,
    address: str,
    send: Callable[[bytes], bytes],
    pinned: Collection[CheckpointId] | None = None,
    first: int = 0,
    has_time: Callable[[], bool] = lambda: True,
) -> bool:
    """Exchange files with one member, and return whether any have moved. Raises ValueError, OSError.

    Args:
        own: this member's store.
        address: of the other one.
        send: makes a call there, and returns the answer.
        pinned: the checkpoints of the club's versions. With None, only the files of the log are exchanged.
        first: a number that changes with each visit, so that a long listing is gone through in turn.
        has_time: returns whether a further call may be made. The next visit goes on where this one has ended.
    """

    def call(message: Call) -> Reply:
        return _REPLY.validate_python(_unpacked(send(MAIL + msgpack.packb(_CALL.dump_python(message)))))

    is_whole = pinned is not None
    listing = own.listing(is_whole=is_whole)
    count = 256 if is_whole else 16
    parts = _parts(listing, count)
    entry = own.entry()
    wishes = tuple(own.wishes()[:MAX_FILES]) if is_whole else ()
    reply = call(Call(entry, is_whole, tuple(map(_hash, parts)), first % count, wishes))
    theirs = {path for _, part in reply.parts for path in part}
    compared = [path for number, _ in reply.parts for path in parts[number % count]]
    # A bundle that this member lacks differs in the listings, unless both lack it. Then both have its wish.
    same = {path for path in listing.difference(compared) if path.startswith(WISH)}
    checkpoints = {*(pinned or ()), *_newest(listing | theirs)}
    fetched = Needs(entry, checkpoints, wishes, listing).lacking(theirs, listing)
    brought = Needs(reply.entry, checkpoints, reply.wishes, same | theirs).lacking(compared, theirs)
    has_moved = bool(fetched or brought)
    for _ in range(MAX_CALLS):
        if not fetched and not brought:
            break
        wanted = tuple(_resumed(fetched, own.partial(address)))
        pieces = own.read(_resumed(brought, reply.partial))
        reply = call(Call(entry, wanted=wanted, pieces=pieces))
        own.take(address, (one for one in reply.pieces if one.path in fetched))
        fetched = _left(fetched, reply.pieces)
        brought = _left(brought, pieces)
        if not has_time():
            break
    return has_moved


def _newest(listing: Iterable[str]) -> list[CheckpointId]:
    """Return the last two checkpoints that have a manifest."""
    places = filter(None, map(place_of, listing))
    return sorted(one.checkpoint for one in places if one.kind is Kind.MANIFEST and one.checkpoint)[-2:]


def _resumed(paths: list[str], partial: Sizes) -> list[tuple[str, int]]:
    """Return the next paths with their first missing bytes, beginning with the file that has come in part."""
    begun = [(path, start) for path, start in partial.items() if path in paths and 0 <= start <= MAX_FILE_BYTES]
    return [*begun, *((path, 0) for path in paths[:MAX_FILES] if path not in partial)][:MAX_FILES]


def _left(paths: list[str], pieces: Collection[Piece]) -> list[str]:
    """Return the paths that are not complete after these pieces. Without any, the files are gone."""
    done = {one.path for one in pieces if one.start + len(one.data) >= one.size}
    return [path for path in paths if path not in done] if pieces else []
