"""Puts the decisions of a hosted run into its store, for the members that were switched off when they were made.

    records/decisions-<config hash>-<first slot>-<last slot>-<hash of the file>

Such a page has consecutive decisions with their details and their signatures. Every member keeps each decision in its
own folder until it has read it in a page, so the records are complete as long as one witness of each comes back.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgpack

from actors.interface.spec import ParticipantSpec
from actors.participant.packed_decisions import packed, unpacked
from actors.run_events.base import RunEvent
from actors.run_events.storage import DecisionsNotKept
from actors.steps.consensus.proof import ProvenDecision
from checkpoint import mailbox
from checkpoint.format.errors import StoreError
from checkpoint.format.hashing import digest
from checkpoint.format.strict_json import MalformedError
from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.store import Store

# A folder in the store, and one in the participant's folder.
RECORDS = "records"
PENDING = "decisions"

FORMAT = "tessera.decisions/1"

# A page ends when it has reached one of these.
PAGE_DECISIONS = 256
PAGE_BYTES = 2 << 20

MAX_PENDING = 16 * PAGE_DECISIONS
"""While the store or the disk fails, a process keeps this many decisions. It reports that it keeps no further ones."""
PAGE_S = 3600.0
"""The longest time for which a decision stays out of the store while nobody comes back."""

# Members write at different times within `TURN_S`, so that most of them find the page of another one.
TURN_S = 20.0
RETRY_S = 60.0

_PAGE = re.compile(rf"{RECORDS}/decisions-(\w*)-([0-9]{{12}})-([0-9]{{12}})-\w+")
_PENDING = re.compile(r"(\w*)-([0-9]{12})")


@dataclass(frozen=True)
class Page:
    """What the name of a page says. Any member can write one, so readers check each decision."""

    path: str
    first: int
    last: int

    def read(self, store: Store) -> Iterator[ProvenDecision]:
        """Yield its decisions up to the first damaged one. Raises StoreError."""
        data = mailbox.read(store, self.path)
        with contextlib.suppress(ValueError, TypeError, LookupError, msgpack.exceptions.UnpackException):
            content = msgpack.unpackb(data)
            if content["format"] == FORMAT:
                yield from map(unpacked, content["decisions"][:PAGE_DECISIONS])


def pages_of(store: Store, config_hash: str) -> list[Page]:
    """Return the pages of a run, ordered by their first slots. Raises StoreError."""
    return pages_among(mailbox.listed(store, RECORDS), config_hash)


def pages_among(paths: Iterable[str], config_hash: str) -> list[Page]:
    """Return the same from a listing of the folder `RECORDS`."""
    names = filter(None, map(_PAGE.fullmatch, paths))
    return [Page(name[0], int(name[2]), int(name[3])) for name in names if name[1] == config_hash]


def write_page(store: Store, config_hash: str, first: int, decisions: Sequence[bytes]) -> None:
    """Add consecutive decisions, each `packed` with its details, to a store. Raises StoreError."""
    data = msgpack.packb({"format": FORMAT, "decisions": decisions})
    slots = (first, first + len(decisions) - 1)
    store.create(f"{RECORDS}/decisions-{config_hash}-{slots[0]:012d}-{slots[1]:012d}-{digest(data)[:16]}", data)


def publish(folder: Path, store: Store) -> None:
    """Move the pending decisions of a participant's folder into the store. Raises OSError, StoreError.

    Some may be of the training, when the participant has gone on to serve.
    """
    runs: dict[str, dict[int, Path]] = {}
    for path in sorted((folder / PENDING).glob("*")):
        if name := _PENDING.fullmatch(path.name):
            runs.setdefault(name[1], {})[int(name[2])] = path
    for config_hash, pending in runs.items():
        for page in pages_of(store, config_hash):
            if any(page.first <= slot <= page.last for slot in pending):
                _drop_published(pending, page, store)
        while pending:
            first = min(pending)
            decisions = list[bytes]()
            size = 0
            while first + len(decisions) in pending and len(decisions) < PAGE_DECISIONS and size < PAGE_BYTES:
                decisions.append(pending[first + len(decisions)].read_bytes())
                size += len(decisions[-1])
            write_page(store, config_hash, first, decisions)
            for slot in range(first, first + len(decisions)):
                pending.pop(slot).unlink(missing_ok=True)


def _drop_published(pending: dict[int, Path], page: Page, store: Store) -> None:
    for slot, found in zip(range(page.first, page.last + 1), page.read(store), strict=False):
        with contextlib.suppress(MalformedError):  # the page has to do if the local copy is damaged
            if slot not in pending or found != unpacked(pending[slot].read_bytes()):
                continue
        pending.pop(slot).unlink(missing_ok=True)


class DecisionArchive:
    """Keeps the decisions that one participant learns, and publishes them. It runs in the participant's event loop.

    Args:
        folder: the participant's own.
        url: where the run's store is.
        config_hash: tells the training from the serving, which have the same run id.
        report: takes events for the user.
    """

    def __init__(self, folder: Path, url: str, config_hash: str, report: Callable[[RunEvent], None]) -> None:
        self._folder = folder
        self._url = url
        self._config_hash = config_hash
        self._report = report
        self._turn_s = TURN_S * zlib.crc32(folder.name.encode()) / 2**32
        self._is_due = asyncio.Event()
        self._has_ended = asyncio.Event()
        self._pending = 0
        self._unwritten: dict[int, bytes] = {}
        """Decisions that wait for room on the disk, by slot. All witnesses may lack it at the same time."""
        self._has_warned = False

    @classmethod
    def of(cls, spec: ParticipantSpec, report: Callable[[RunEvent], None]) -> DecisionArchive | None:
        """Return the archive of a participant; None unless its run is hosted and it has the store."""
        url = spec.checkpoint.url or spec.checkpoint.resume
        return (
            cls(Path(spec.folder), url, spec.config_hash, report) if spec.mesh.hosted and spec.folder and url else None
        )

    def decided(self, proven: ProvenDecision) -> None:
        """Write a decision to this machine's disk at once, since the power may fail before a driver has seen it."""
        decision = proven.decision
        if not decision.has_details:  # in a large run only the voters have them
            return
        if self._pending + len(self._unwritten) >= MAX_PENDING:
            self._warn("too many of them wait for the store")
            return
        self._unwritten[decision.slot] = packed(proven, details=True)
        self._write()
        if decision.finished:
            self._has_ended.set()
        if decision.finished or self._pending >= PAGE_DECISIONS or proven.changes_view or self._unwritten:
            self.publish_soon()

    def _write(self) -> None:
        try:
            for slot, data in list(self._unwritten.items()):
                (self._folder / PENDING).mkdir(exist_ok=True)
                with atomic_write(self._folder / PENDING / f"{self._config_hash}-{slot:012d}") as file:
                    file.write(data)
                del self._unwritten[slot]
                self._pending += 1
        except OSError as error:
            self._warn(str(error))

    def publish_soon(self) -> None:
        """Somebody has come who may have missed decisions."""
        self._is_due.set()

    async def run(self) -> None:
        """Publish until the task is cancelled, first of all what an earlier process has left."""
        while True:
            self._is_due.clear()
            self._write()
            taken = self._pending
            try:
                await asyncio.to_thread(lambda: publish(self._folder, Store.open(self._url)))
            except (OSError, StoreError) as error:
                self._warn(str(error))
                await asyncio.sleep(RETRY_S)
                continue
            self._pending -= taken
            self._has_warned &= not taken
            await _wait(self._is_due, RETRY_S if self._unwritten else PAGE_S)
            await _wait(self._has_ended, self._turn_s)

    def _warn(self, why: str) -> None:
        if not self._has_warned:
            self._report(DecisionsNotKept(self._folder.name, why))
        self._has_warned = True


async def _wait(event: asyncio.Event, seconds: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
