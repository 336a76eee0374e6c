"""The protocol by which members copy the files of a store among their disks: `handle(now, event) -> effects`.

Each member announces what it has, and fetches what it lacks and should have. There is no other state, so after any
crash the copying simply goes on.

What a member has is described by *listings*: a root listing with the hash of each folder's listing, which has the
hashes of the files (`listing.py`). Listings and files are both downloaded by hash, in chunks, from any *provider* that
has them. A `Blob` is such a hash with its size. `choice.py` decides which files to fetch.

How a new file gets from member A to member B:

1. A's `Scanned` has the file, so A sends `FilesKept`, with the hash of its new root listing, to all peers.
2. B downloads that root, and then the folder listings that it lacks (`_read_listings`). It updates `disks`.
3. `_plan` finds the file among B's `wanted_files`. B sends `ChunkRequest`s, and A answers each with `SendChunk`.
4. `_finish` checks the hash, and emits `StoreFile`. B's next `Scanned` has the file, and B announces it in turn.

The members are a club's machines, or the participants on a Ray cluster's nodes (`rules.is_on_nodes`). On nodes, a lost
keeper is replaced much sooner, and participants that share a disk count as one keeper.
"""

from __future__ import annotations

import math
import zlib
from dataclasses import dataclass, replace

from actors.keeping.choice import Disk, RunState, wanted_files
from actors.keeping.listing import DISK, MAX_LISTING_BYTES, Blob, Files, FilesKept, Kind, Listings, read_listing
from actors.run_events.checkpoints import CopyDamaged
from actors.steps.recovery.download import Download, page
from actors.steps.recovery.transfer_messages import ChunkPage, ChunkRequest, StateChunk, TransferKind
from actors.steps.shared import events
from actors.steps.shared.effects import Notify, Send
from checkpoint.config import CheckpointConfig
from checkpoint.storage.bundles import TEXTS

# The most small files and data files that are downloaded at once. A file is in memory until it is on the disk.
MAX_SMALL = 16
MAX_DATA = 2

PATIENCE_S = 120.0
"""The time that a provider has for the next chunk. Chunks give way to all training traffic."""

# Seconds until a download is retried: if no provider has sent it, and if it was damaged or could not be stored.
RETRY_S = 5.0
DAMAGED_RETRY_S = 600.0

ANNOUNCE_S = 60.0
"""An announcement is repeated after this time, in case it was lost."""
REPAIR_S = 600.0
"""A keeper is replaced when it has been away for this long. A reboot takes less."""
NODE_REPAIR_S = 2.0
"""Replaces `REPAIR_S` on a Ray cluster, whose lost nodes do not come back, and whose links are fast."""


@dataclass(frozen=True)
class Scanned:
    """This member's folder has these files now."""

    files: Files
    is_full: bool
    run: RunState
    written: tuple[str, ...] = ()
    """The paths of the `StoreFile` effects that are done. Those that `files` lacks were refused."""


@dataclass(frozen=True)
class StoreFile:
    """Write a file that was fetched. `Scanned` answers."""

    path: str
    data: bytes


@dataclass(frozen=True)
class SendChunk:
    """Answer a request with a chunk of a file, given by its path, or of a listing, given by its bytes."""

    to: str
    request: ChunkRequest
    source: str | bytes


Effect = Send | SendChunk | StoreFile | Notify


class Keeper:
    """One member's side of copying checkpoints among the members' disks, as a state machine without files or sockets.

    `KeepingDriver` gives it peers, messages and `Tick`s, and reports the folder's content with `Scanned`. It fetches
    nothing before the first scan. Each `StoreFile` has to be named in a later `Scanned`, also if the write has failed;
    until then that file counts as under way.

    A download is stored only if it has the announced hash. A wrong one is reported, and fetched from others or later.
    It never deletes: `KeptFolder` does that, once a newer checkpoint is whole.
    """

    def __init__(self, me: str, person: str, rules: CheckpointConfig, now: float) -> None:
        self._me = me
        self._rules = rules
        self._run = RunState()
        self.disks = {me: Disk(person)}
        """This member, and the others that are present and whose listings have arrived."""
        self.progress_at = now
        """When a listing last changed."""
        self._peers: dict[str, events.PeerUp] = {}
        self._announced: dict[str, FilesKept] = {}
        """The newest announcement of each peer."""
        self._unread: set[str] = set()
        """The peers whose newest announcement is not in `disks` yet."""
        self._own: FilesKept | None = None
        """This member's newest announcement; None before the first scan."""
        self._sources: dict[bytes, bytes] = {}
        """The content of this member's current and previous listings, by hash, for peers that request them."""
        self._paths: dict[bytes, str] | None = None
        """This member's files by hash, once somebody has asked for one."""
        self._lister = Listings()
        self._own_listings: dict[Blob, bytes] = {}
        self._listings: dict[Blob, Files] = {}
        """The parsed listings, of any member, that announcements refer to."""
        self._read: dict[str, dict[Blob, Files]] = {}
        """The listings from which each peer's entry in `disks` was made."""
        self._downloads: dict[bytes, tuple[Download, str]] = {}
        """The downloads under way, by hash, each with the path of its file. A listing has none."""
        self._writing: dict[str, Blob] = {}
        """Path -> content of each `StoreFile` that no scan has confirmed yet."""
        self._retry_at: dict[bytes, float] = {}
        """Hash of a failed download -> when it may be tried again."""
        self._announce_at = math.inf
        self._repair_s = NODE_REPAIR_S if rules.is_on_nodes else REPAIR_S
        self._repair_at = now + self._repair_s
        """When absent keepers are replaced. Infinite once that time has passed, while repairs are allowed."""
        self._out: list[Effect] = []

    def handle(self, now: float, event: object) -> list[Effect]:
        """Take any event of the participant, and return what follows from it."""
        match event:
            case events.PeerUp(peer=peer):
                if peer not in self._peers and self._own is not None:
                    self._out.append(Send(peer, self._own))
                self._peers[peer] = event
                self._plan(now)
            case events.PeerLost(peer=peer) if peer in self._peers:
                self._lose(now, peer)
            case events.Received(peer=peer, message=message):
                self._receive(now, peer, message, event.tensors[0].tobytes() if event.tensors else b"")
            case Scanned():
                self._scanned(now, event)
            case events.Tick():
                self._tick(now)
        out = self._out
        self._out = []
        return out

    def _lose(self, now: float, peer: str) -> None:
        """Forget a lost peer, and continue its downloads with other providers."""
        for known in (self._peers, self._announced, self.disks, self._read):
            known.pop(peer, None)
        self._unread.discard(peer)
        if self._repair_at == math.inf:  # otherwise a peer that comes and goes would put repairs off for ever
            self._repair_at = now + self._repair_s
        for download, _ in list(self._downloads.values()):
            download.without(peer)
            self._request(now, download)
        self._plan(now)

    def _tick(self, now: float) -> None:
        if now >= self._announce_at:
            self._announce(now)
        for download, _ in list(self._downloads.values()):
            self._request(now, download)
        if now >= min([self._repair_at, *self._retry_at.values()]):
            self._retry_at = {digest: at for digest, at in self._retry_at.items() if at > now}
            if now >= self._repair_at:
                self._repair_at = math.inf
            self._plan(now)

    # What is here

    def _scanned(self, now: float, event: Scanned) -> None:
        """Take the result of a scan, announce the files if they have changed, and begin further downloads."""
        own = self.disks[self._me]
        self._run = event.run
        for path in event.written:
            if (blob := self._writing.pop(path)) != event.files.get(path):
                self._retry_at[blob.digest] = now + DAMAGED_RETRY_S
        if self._own is None or (event.files, event.is_full) != (own.files, own.is_full):
            if own.is_full and not event.is_full:
                self._retry_at.clear()
            self.disks[self._me] = replace(own, files=event.files, is_full=event.is_full).following(own)
            self.progress_at = now
            before = self._own_listings
            (root, self._own_listings) = self._lister.update(event.files)
            self._sources = {blob.digest: data for blob, data in (before | self._own_listings).items()}
            self._paths = None
            self._own = FilesKept(*root, event.is_full)
            self._announce(now)
        elif event.files is not own.files:  # so that later comparisons are by identity
            self.disks[self._me] = replace(own, files=event.files).following(own)
        self._plan(now)

    def _announce(self, now: float) -> None:
        self._announce_at = now + ANNOUNCE_S
        self._out += [Send(peer, self._own) for peer in sorted(self._peers)]

    def _receive(self, now: float, peer: str, message: object, data: bytes) -> None:
        match message:
            case FilesKept() if message != self._announced.get(peer):
                if peer not in self._announced and self._own is not None:  # it may have missed the first one
                    self._out.append(Send(peer, self._own))
                self._announced[peer] = message
                self._unread.add(peer)
                self._plan(now, only_listings_changed=True)
            case ChunkRequest(name=name, chunk=chunk):
                source = self._source(name) if chunk >= 0 else None
                self._out.append(Send(peer, page(message, b"")) if source is None else SendChunk(peer, message, source))
            case StateChunk() | ChunkPage() if message.name in self._downloads:
                download, path = self._downloads[message.name]
                download.take(now, peer, message.chunk, data)
                self._request(now, download)
                if message.name not in self._downloads:
                    self._plan(now, only_listings_changed=not path)

    def _source(self, digest: bytes) -> str | bytes | None:
        """Return the listing's bytes or the file's path for a hash; None if this member has neither."""
        if digest in self._sources:
            return self._sources[digest]
        if self._paths is None:
            self._paths = {blob.digest: path for path, blob in self.disks[self._me].files.items()}
        return self._paths.get(digest)

    # Fetching

    def _plan(self, now: float, *, only_listings_changed: bool = False) -> None:
        """Begin the downloads that there is room for."""
        if self._own is None:
            return
        for peer in sorted(unread := self._unread & self._peers.keys()):
            self._read_listings(now, peer)
        if only_listings_changed and unread <= self._unread:
            return  # no peer's files are known better than before, and going through all of them is costly
        # The lowest `Kind` of which a file is still missing and on offer. `wanted_files` yields the kinds in order.
        earliest_kind = Kind.DATA
        started = {path for _, path in self._downloads.values() if path} | self._writing.keys()
        data_count = sum(path.endswith(".distcp") or path.startswith(TEXTS) for path in started)
        room = {"data": MAX_DATA - data_count, "small": MAX_SMALL - len(started) + data_count}
        repairs = self._repair_at == math.inf
        for path, place in wanted_files(self._me, self.disks, self._run, self._rules, repairs=repairs):
            is_data = place.kind in (Kind.DATA, Kind.TEXT)
            if is_data and room["data"] <= 0:  # a member who was away for long lacks thousands
                continue
            offers = self._offers(path, place.kind)
            # Manifests and mail wait for the files of earlier kinds, to which they may refer.
            must_wait = not is_data and place.kind > max(earliest_kind, Kind.INDEX)
            if not offers or must_wait:
                continue
            earliest_kind = min(earliest_kind, place.kind)
            blob = max(offers, key=lambda offered: len(offers[offered]))  # the content that most members have
            size_class = "data" if is_data else "small"
            if room[size_class] > 0 and path not in started:
                room[size_class] -= 1
                self._begin(now, blob, offers[blob], path)

    def _offers(self, path: str, kind: Kind) -> dict[Blob, list[str]]:
        """Return each content that is offered for a path, with the members that have it.

        A chat template decides what the model is told, so guests, who joined by ticket, provide no tokenizer files. The
        path of a text chunk has to end with its hash.
        """
        offers: dict[Blob, list[str]] = {}
        # Each path has its own order of providers.
        for peer in sorted(self.disks, key=lambda peer: zlib.crc32(f"{peer}{path}".encode())):
            disk = self.disks[peer]
            blob = None if kind is Kind.TOKENIZER and disk.is_guest else disk.files.get(path)
            is_named = blob is not None and (kind is not Kind.TEXT or path.endswith(blob.digest.hex()))
            if blob is not None and is_named and blob.digest not in self._retry_at:
                offers.setdefault(blob, []).append(peer)
        return offers

    def _read_listings(self, now: float, peer: str) -> None:
        """Fetch the listings that a peer has announced, and note its files when all are here."""
        announced = self._announced[peer]
        up = self._peers[peer]
        root = Blob(announced.digest, announced.size)
        blobs = [root, *(self._listing(root) or {}).values()]
        if not all(blob.size > 0 for blob in blobs) or sum(blob.size for blob in blobs) > MAX_LISTING_BYTES:
            self._unread.discard(peer)
            self._out.append(Notify(CopyDamaged("a listing", (up.name,))))
        elif missing := [blob for blob in blobs if self._listing(blob) is None]:
            busy = sum(not path and peer in download.providers for download, path in self._downloads.values())
            for blob in missing[: max(0, MAX_SMALL - busy)]:
                self._begin(now, blob, [peer], "")
        else:
            disk = Disk(person_of(peer, up.group, up.ticket), {}, announced.is_full, bool(up.ticket))
            self.disks[peer] = self._with_files(peer, disk, {blob: self._listings[blob] for blob in blobs[1:]})
            self._unread.discard(peer)
            self.progress_at = now
        # Drop the cached listings that no announcement refers to, once all roots are known or the cache is too large.
        roots = [Blob(message.digest, message.size) for message in self._announced.values()]
        are_roots_known = peer not in self._unread and all(blob in self._listings for blob in roots)
        if are_roots_known or len(self._listings) > 1 << 12:
            used = {*roots, *(blob for peer_root in roots for blob in self._listings.get(peer_root, {}).values())}
            self._listings = {blob: files for blob, files in self._listings.items() if blob in used}

    def _with_files(self, peer: str, disk: Disk, listings: dict[Blob, Files]) -> Disk:
        """Return a peer's disk with the files of its listings. Only those that have changed are read."""
        before = self._read.get(peer, {})
        earlier = self.disks.get(peer)
        self._read[peer] = listings
        files = dict(earlier.files if earlier else {})
        new = {path: content for blob in listings if blob not in before for path, content in listings[blob].items()}
        gone = [path for blob in before.keys() - listings.keys() for path in before[blob] if path not in new]
        changed = [*gone, *(path for path in new if path not in files)] if earlier else None
        for path in gone:  # only these, since a dictionary with gaps is several times slower to copy
            files.pop(path, None)
        files.update(new)
        # A marker file names the node's disk. It is not believed in a club, whose member could pose as somebody else.
        if self._rules.is_on_nodes:
            disk = replace(disk, person=next((path for path in files if path.startswith(DISK)), disk.person))
        return replace(disk, files=files).following(earlier or self.disks[self._me], changed)

    def _listing(self, blob: Blob) -> Files | None:
        if blob not in self._listings and blob in self._own_listings:
            self._listings[blob] = read_listing(self._own_listings[blob])
        return self._listings.get(blob)

    def _begin(self, now: float, blob: Blob, providers: list[str], path: str) -> None:
        """Start a download, or add providers to one under way. `path` is empty for a listing."""
        if blob.digest not in self._retry_at:
            new = Download(TransferKind.FILE, blob.digest, blob.size, PATIENCE_S)
            download, _ = self._downloads.setdefault(blob.digest, (new, path))
            download.offered(providers)
            self._request(now, download)

    def _request(self, now: float, download: Download) -> None:
        """Ask for more of a download, or end it."""
        self._out += [Send(peer, request) for peer, request in download.requests(now)]
        if download.complete:
            self._finish(now, *self._downloads.pop(download.name))
        elif not download.providers:
            del self._downloads[download.name]
            self._retry_at[download.name] = now + RETRY_S

    def _finish(self, now: float, download: Download, path: str) -> None:
        """Verify a complete download and store it. Report a damaged one, and retry it with other providers or later."""
        data = download.data()
        blob = Blob(download.name, download.length)
        try:
            if Blob.of(data) != blob:
                raise ValueError("it has another hash")
            if path:
                self._writing[path] = blob
                self._out.append(StoreFile(path, data))
            else:
                self._listings[blob] = read_listing(data)
        except ValueError:
            senders = tuple(self._peers[peer].name for peer in sorted(download.senders & self._peers.keys()))
            self._out.append(Notify(CopyDamaged(path or "a listing", senders)))
            if data and (others := download.again().providers):
                self._begin(now, blob, others, path)
            else:
                self._retry_at[blob.digest] = now + DAMAGED_RETRY_S


def person_of(peer: str, group: str, ticket: str) -> str:
    """Return whose machine a member is, by its certificates."""
    return group or ticket.partition("/")[0] or peer
