"""Connects the `Keeper` protocol, which replicates checkpoints among members' disks, to one member's disk and links.

In a run without a shared store, each file of a checkpoint has to be with `checkpoint.keepers` different *people*, the
owners of the machines. The runtime runs `keep`, which polls the local folder: it writes files that have arrived,
verifies and deletes old ones, and tells the keeper what is here. `RunCheckpoints` waits in `until_kept` for enough
copies. A checkpoint is *whole* if the members that are present have all its files between them. *Mail* files are
requests for keys, their answers, and the files of a club's log.

The same code serves two kinds of run. In a club, a *person* owns one or more machines, the files are sealed, and a
member may be away for long. On a Ray cluster, the subclass `NodeKeeping` counts each disk as a person.

A `Disk` is one member's list of verified files, as the keeper knows it. The run has *named* a checkpoint once the hash
of its manifest was decided or announced, and `run.newest` is the newest of those. If that one is not whole, the newest
usable older one is the *fallback*, to which the run returns after a while (`is_given_up`).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from actors.interface.spec import ParticipantSpec
from actors.keeping.choice import (
    Disk,
    RunState,
    checkpoints_with,
    has_handed_over,
    live_checkpoints,
    past_mail,
    people_with,
    stage_copies,
)
from actors.keeping.keeper import REPAIR_S, Keeper, Scanned, SendChunk, StoreFile
from actors.keeping.listing import Kind, place_of
from actors.participant.sealed_checkpoints import last_provable
from actors.participant.storage.kept_folder import KeptFolder, Spared
from actors.run_events.base import RunEvent
from actors.run_events.checkpoints import CopiesNotKept, CopyDamaged
from actors.steps.consensus.decision import NamedManifest
from actors.steps.recovery.deadlines import load_allowance_s
from actors.steps.recovery.download import FILE_CHUNK_BYTES
from actors.steps.recovery.transfer_messages import StateChunk
from actors.steps.shared import effects, events
from actors.steps.shared.named_manifests import known_manifests
from actors.steps.shared.shard_jobs import ChunkOf, Payload
from actors.steps.shared.step_state import StepContext
from checkpoint.catalog import checkpoint_ids
from checkpoint.encryption import awaiting_consent
from checkpoint.format.errors import StoreError
from checkpoint.format.names import CheckpointId
from checkpoint.retention import RetentionPolicy

# The time between two scans of the folder, into which shards and trustees write. It grows while nothing changes.
BUSY_SCAN_S = 0.25
IDLE_SCAN_S = 5.0

LOOK_S = 0.1

# A checkpoint fails if no file has arrived anywhere for STALLED_S, or if it lacks keepers for IMPOSSIBLE_S.
STALLED_S = 600.0
IMPOSSIBLE_S = 20.0

MAIL_S = 10.0
"""The time between two scans for mail that nobody waits for any more."""

STRAGGLERS_S = 10.0
"""The time that the last members have to fetch a manifest before the run may end."""
FULL_S = 60.0
"""After a write has failed, the member takes no data files for at least this long."""

# All files are read again after this time, or so much later that the disk reads no more than this on average.
VERIFY_S = 3600.0
VERIFY_BYTES_PER_S = 250e3

ASKED_S = 60.0
"""A file is verified whenever a member begins to fetch it, but not twice within this time. So a receiver that has got
a damaged copy needs no message to complain."""
ALL_HERE_S = 60.0
"""If the newest checkpoint stays incomplete for this long although all members are present, the run gives it up for an
older one that is whole. While a member is away, it waits as long as before a repair."""


@dataclass(frozen=True)
class FileChunks:
    """Implements `ChunkSource` for a file or a listing."""

    source: Path | bytes
    chunk_bytes: int = FILE_CHUNK_BYTES
    hashes: tuple[bytes, ...] = ()

    def read(self, chunk: int) -> Any:
        start = chunk * self.chunk_bytes
        data = b""
        if isinstance(self.source, bytes):
            data = self.source[start : start + self.chunk_bytes]
        else:  # a file may be deleted meanwhile; a chunk of the wrong size then sends the receiver to others
            with contextlib.suppress(OSError, ValueError, OverflowError), self.source.open("rb") as file:
                file.seek(start)
                data = file.read(self.chunk_bytes)
        return np.frombuffer(data or b"\0", np.uint8)


class KeepingDriver:
    """Runs one member's `Keeper`. Everything happens in one event loop, except disk access, which runs in threads.

    Args:
        spec: the participant.
        context: of its step protocol.
        person: whose machine it is.
        send: queues a message with its payload.
        report: takes events for the user.
    """

    def __init__(
        self,
        spec: ParticipantSpec,
        context: StepContext,
        person: str,
        send: Callable[[str, object, Payload], None],
        report: Callable[[RunEvent], None],
    ) -> None:
        self._name = spec.name
        self._rules = spec.checkpoint
        self._context = context
        self._send = send
        self._report = report
        self._now = asyncio.get_running_loop().time
        self._folder = KeptFolder(
            self._rules.url or self._rules.resume, int(spec.limits.disk_gb * 1e9), self._rules.pinned
        )
        self._keeper = Keeper(context.me.peer_id, person, self._rules, self._now())
        self._own = Disk(person)
        """This member's disk as of the last scan. The keeper hears of it only at the end of `_look`."""
        self.wanted_commits: Callable[[StepContext], set[int]] = lambda context: set()
        """Returns the commits to which the trustees may send the run back."""
        self.is_abandoned: Callable[[CheckpointId], bool] = lambda id: False
        """Returns whether a club had rolled back past a checkpoint before this run. It must not displace a valid
        one."""
        self._arrived: list[StoreFile] = []
        self._needed: list[tuple[CheckpointId, int]] = []
        """The (checkpoint, stage) pairs that this member is to load, and therefore fetches; see `needing`."""
        self._woken = asyncio.Event()
        self._told: object = None
        """What the keeper was last told of the folder and the run."""
        self._tidied: object = None
        """The inputs of the last `_tidy`, which runs again when they change."""
        self._counted: object = None
        """The inputs of the last `_count_copies`."""
        self._problem = ""
        """Why the disk refuses files; empty if it takes them."""
        self._full_until = -math.inf
        self._lacked = 0
        """The size of the last file that the disk refused; 0 once there is room for it."""
        self._past_mail: set[str] = set()
        self._mail_at = -math.inf
        self._continues = spec.trains
        """Whether the run trains, and so writes checkpoints beyond the one that it resumes."""
        self._first_step_id = context.step_id
        self._doubted: set[str] = set()
        """The files that the next scan verifies again."""
        self._asked_at: dict[str, float] = {}
        self._verified_at = self._now()
        self._damaged: set[str] = set()
        """The files that were deleted because they were wrong, and are not back yet."""
        self._whole: list[CheckpointId] = []
        """The run's checkpoints of which the members that are present have every file, the newest first."""
        self._fallback: CheckpointId | None = None
        """The newest of them that has not diverged, while the newest checkpoint is not whole."""
        self._fallback_since = math.inf
        self.copies: tuple[CheckpointId, tuple[int, ...]] | None = None
        """The newest checkpoint, and for each stage how many people who are present have it."""

    def handle(self, event: object) -> None:
        """Pass an event to the keeper, and carry out its effects."""
        for effect in self._keeper.handle(self._now(), event):
            match effect:
                case effects.Send(to, message):
                    self._send(to, message, ())
                case SendChunk(to, request, source):
                    chunks = FileChunks(source if isinstance(source, bytes) else self._folder.path / source)
                    answer = StateChunk(request.part, 0, request.chunk, request.name)
                    self._send(to, answer, ChunkOf(chunks, request.chunk))
                    if isinstance(source, str) and not request.chunk:
                        self._verify_asked(source)
                case StoreFile():
                    self._arrived.append(effect)
                    self.wake()
                case effects.Notify(news):
                    self._report(news)

    def _verify_asked(self, path: str) -> None:
        """Have the next scan verify a file that a member has begun to fetch; see `ASKED_S`."""
        now = self._now()
        self._asked_at = {asked: at for asked, at in self._asked_at.items() if now < at + ASKED_S}
        if path not in self._asked_at:
            self._asked_at[path] = now
            self._doubted.add(path)

    def wake(self) -> None:
        """Scan the folder now, because something was written into it."""
        self._woken.set()

    async def keep(self) -> None:
        """Write what arrives and announce what is here, until the participant closes."""
        while True:
            self._woken.clear()
            await self._look()
            self.handle(events.Tick())
            pause_s = min(IDLE_SCAN_S, max(BUSY_SCAN_S, (self._now() - self._keeper.progress_at) / 10))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._woken.wait()

    async def _look(self) -> None:
        """Store the files that have arrived, scan the folder, report problems, and tell the keeper what changed.

        The run's state is first copied into a `RunState` for `_work`, which does the disk's part in a thread. `_work`
        also updates `_whole` and `_fallback`, so they are read only after it.
        """
        context = self._context
        rules = self._rules
        folder = self._folder
        named = {CheckpointId(*place): digest.hex() for place, digest in known_manifests(context).items()}
        named |= {rules.resumed: rules.resume_manifest} if rules.resumed else {}
        best = context.best.checkpoint if context.best else None
        wanted = frozenset(self.wanted_commits(context))
        run = RunState(max(named, default=None), self._may_exist, tuple(self._needed), best, wanted_commits=wanted)
        arrived = self._arrived
        self._arrived = []
        folder.doubt(self._due_for_verification())
        problem = await asyncio.to_thread(self._work, arrived, named, run)
        self._fallback_since = min(self._fallback_since, self._now()) if self._fallback else math.inf
        if problem:
            self._full_until = self._now() + FULL_S
            if problem != self._problem:
                self._report(CopiesNotKept(self._name, problem))
        # An earlier problem lasts while the refused file does not fit, and for at least FULL_S.
        self._problem = problem or (self._problem if self._lacked or self._now() < self._full_until else "")
        while folder.damaged:
            self._damaged.add(folder.damaged[-1])
            self._report(CopyDamaged(folder.damaged.pop(), (self._name,)))
        # Forget the damaged files that are back, or whose checkpoint has no manifest here any more.
        if self._damaged:
            kept = tuple(id.folder for id in folder.manifests)
            self._damaged = {path for path in self._damaged - folder.files.keys() if path.startswith(kept)}
        run = replace(run, whole=next(iter(self._whole), None), damaged=frozenset(self._damaged), unread=folder.unread)
        state = folder.listing, bool(self._problem), run.newest, run.whole, run.needed, context.step_id, run.unread
        if arrived or state != self._told:
            self._told = state
            self.handle(Scanned(*state[:2], run, tuple(file.path for file in arrived)))
        # The command with which a member leaves waits for a marker that enough others have its files.
        if self._keeper.disks[context.me.peer_id].is_leaving:
            is_done = has_handed_over(context.me.peer_id, self._keeper.disks, run, rules)
            with contextlib.suppress(StoreError):  # the next look tries again
                await asyncio.to_thread(folder.mark_handed_over, is_done=is_done)

    def _due_for_verification(self) -> Collection[str]:
        """Return the files to verify now: the doubted ones, or all of them when `VERIFY_S` and the rate allow it."""
        files = self._folder.files
        due = self._doubted
        self._doubted = set()
        waited_s = self._now() - self._verified_at
        if waited_s < VERIFY_S or waited_s < sum(blob.size for blob in files.values()) / VERIFY_BYTES_PER_S:
            return due
        self._verified_at = self._now()
        return files.keys()

    def _may_exist(self, id: CheckpointId) -> bool:
        """Whether a checkpoint can belong to this run, or to the history that it resumes."""
        resumed = self._rules.resumed
        if resumed is not None and (id <= resumed or not self._continues):
            return id == resumed or (id < resumed and not self.is_abandoned(id))
        return self._context.may_exist((id.timeline, id.commit))

    def _work(self, arrived: Sequence[StoreFile], named: dict[CheckpointId, str], run: RunState) -> str:
        """Write arrived files, verify the folder and delete old files, in a thread. Return the disk's error, or ""."""
        folder = self._folder
        problem = ""
        for file in arrived:
            try:
                self._add(file, named, run)
            except (StoreError, OSError) as error:
                problem = str(error).rstrip(".")
                self._lacked = len(file.data)
        try:
            folder.scan(named, run.needed, is_disk_busy=self._is_loading(run))
            own = self._disks()[0]
            folders = set().union(*own.checkpoints.values())
            self._count_copies(run)
            self._drop_past_mail()
            if self._tidied != (state := (run.newest, self._whole, folders, self._lacked)):
                self._tidied = state
                self._tidy(named, run, is_short=folder.room() <= self._lacked)
                # There is a fallback only while the newest checkpoint is not whole.
                older = [] if run.newest in self._whole else self._whole
                self._fallback = next((id for id in folder.good() if id in older), None) if older else None
            if self._lacked and folder.room() > self._lacked:
                self._lacked = 0
        except (StoreError, OSError) as error:
            problem = str(error).rstrip(".")
        return problem

    def _is_loading(self, run: RunState) -> bool:
        """Whether the shards are loading their state. The run waits for that, so verifying old files is put off."""
        return self._context.held.restoring and not run.needed

    def _drop_past_mail(self) -> None:
        """Delete the mail that nobody has waited for in two scans in a row.

        One scan is not enough, since mail may arrive before the listing that has the request for it.
        """
        if self._now() < self._mail_at:
            return
        self._mail_at = self._now() + MAIL_S
        past = set(past_mail((disks := self._disks())[0], disks))
        self._folder.drop(past & self._past_mail)
        self._past_mail = past

    def _add(self, file: StoreFile, named: Collection[CheckpointId], run: RunState) -> None:
        """Write a received file. Small files, such as proofs and requests, and a needed stage may exceed the quota."""
        place = place_of(file.path)
        folder = self._folder
        assert place is not None
        if len(file.data) > folder.room():
            self._count_copies(run)
            self._tidy(named, run, is_short=True)
        is_small = place.kind not in (Kind.DATA, Kind.TEXT) and len(file.data) < folder.room() + (64 << 20)
        folder.add(file.path, file.data, within_quota=not (is_small or (place.checkpoint, place.stage) in run.needed))

    def _disks(self) -> list[Disk]:
        """Return the disks of the members that are present.

        This member's comes first, and is as new as its last scan.
        """
        me = self._context.me.peer_id
        disks = dict(self._keeper.disks)
        own = disks.pop(me)
        # The keeper's entry may be older than the last scan. Bring it up to date, or reuse the last such result.
        if own.files is not (listing := self._folder.listing):
            own = self._own if self._own.files is listing else replace(own, files=listing).following(own)
        self._own = own
        return [own, *disks.values()]

    def _count_copies(self, run: RunState) -> None:
        """Update `copies` and the list of whole checkpoints, if the manifests or the disks have changed."""
        disks = self._disks()
        newest = run.newest
        manifests = self._folder.manifests.items()
        settled = {id: manifest for id, manifest in manifests if newest and id <= newest and run.may_exist(id)}
        if self._counted == (inputs := (newest, settled, disks)):
            return
        self._counted = inputs
        copies = {id: stage_copies(manifest, disks) for id, manifest in settled.items()}
        self._whole = sorted((id for id in copies if all(copies[id])), reverse=True)
        self.copies = (newest, copies[newest]) if newest is not None and newest in copies else None

    def _tidy(self, named: Collection[CheckpointId], run: RunState, *, is_short: bool) -> None:
        """Delete the checkpoints that are no longer needed.

        A member that is short of room keeps the data of only the newest whole checkpoint and the best one.
        """
        rules = self._rules
        folder = self._folder
        disks = self._disks()
        run = replace(run, whole=next(iter(self._whole), None))
        # In a sealed run, spare the last checkpoint that trustees can open, and those whose export awaits consent.
        needed = set(last_provable(folder.store, self._context.setup.run_id))
        needed |= awaiting_consent(folder.store)  # a request is otherwise known only while its sender is present
        # Readers take the best checkpoint from the manifest. This member's decision may be older or newer than that.
        bests = (manifest.best for id, manifest in folder.manifests.items() if id in (run.newest, run.whole))
        needed.update(best.checkpoint for best in bests if best and best.checkpoint)
        live = needed | live_checkpoints(disks, run, rules)
        abandoned = set(filter(self.is_abandoned, checkpoint_ids(folder.store)))
        spared = Spared(run.whole, live, rules.first_timeline, rules.resumed, abandoned)
        completed = {*named, *filter(run.may_exist, checkpoints_with(Kind.MANIFEST, disks))}
        # Delete unfinished checkpoints first, and then the complete ones that newer ones have replaced.
        if named:
            has_advanced = self._context.step_id > self._first_step_id and self._context.held.commit >= 0
            folder.drop_attempts(spared, completed, goes_on=self._continues and has_advanced)
        else:  # the run has no checkpoint to return to, whoever is away
            folder.drop_attempts(replace(spared, live={*spared.live, *completed}), ())
        folder.tidy(RetentionPolicy.of(rules), spared)
        if is_short:
            fewest = live_checkpoints(disks, run, replace(rules, keep_last=1))
            folder.drop_data(replace(spared, live=needed | fewest))

    def is_given_up(self, id: CheckpointId) -> bool:
        """Whether the run should return to an older checkpoint, because files of this one have long been missing."""
        fallback = self._fallback
        context = self._context
        if fallback is None or id <= fallback:
            return False
        decision = context.decision
        expected = (peer for peer in decision.assignments if not decision.is_barred(peer))
        patience_s = ALL_HERE_S if all(peer in self._keeper.disks for peer in expected) else REPAIR_S
        # A member that has just come back lists its copies only after its own restore, and after it has read them.
        return self._now() >= self._fallback_since + patience_s + 2 * load_allowance_s(context)

    def awaited_manifest(self) -> NamedManifest | None:
        """Return the run's newest checkpoint if its manifest has not arrived here, as after a full disk.

        Others may have deleted the older ones for it, so a rollback must not pass it over.
        """
        for place, digest in list(known_manifests(self._context).items())[-1:]:
            if not self.has([(id := CheckpointId(*place)).manifest]) and not self.is_given_up(id):
                return *place, digest
        return None

    # Waiting for copies

    def has(self, paths: Collection[str]) -> bool:
        """Whether these files are here, and verified."""
        return all(path in self._folder.files for path in paths)

    def has_rival(self, id: CheckpointId, digest: bytes) -> bool:
        """Whether another writer's manifest of a checkpoint is on more disks than the manifest with this digest.

        The caller must not announce its digest then: once the run named it, the other members would delete their
        manifest.
        """
        counts = Counter(disk.files[id.manifest].digest for disk in self._disks() if id.manifest in disk.files)
        own = counts.pop(digest, 0)
        return max(counts.values(), default=0) > max(1, own)

    @contextlib.contextmanager
    def needing(self, id: CheckpointId, stage: int) -> Iterator[None]:
        """Fetch the data files of a stage while the block lasts."""
        self._needed.append((id, stage))
        self.wake()
        try:
            yield
        finally:
            self._needed.remove((id, stage))

    def is_offered(self, paths: Collection[str]) -> bool:
        """Whether each of these files is with some member that is present."""
        return all(people_with([path], self._keeper.disks.values()) for path in paths)

    async def until_kept(self, parts: Sequence[Collection[str]], here: Collection[str] = ()) -> None:
        """Wait until enough people have all files of each part, and this member has the files of `here`.

        Raises StoreError if no file moves and either the present members have lacked a file or room for `_patience_s`,
        or `STALLED_S` has passed.
        """
        keepers = self._rules.keepers
        began = self._now()
        possible_at = began
        disks = self._keeper.disks.values()
        self.wake()
        while (pending := [part for part in parts if not self._is_kept(part)]) or not self.has(here):
            now = self._now()
            able = {disk.person for disk in disks if not disk.is_full}
            lacks_people = any(len(able | people_with(part, disks)) < self._keepers_needed(part) for part in pending)
            if not lacks_people and all(map(self.is_offered, [here, *pending])):
                possible_at = now
            if now - max(possible_at, self._keeper.progress_at) > self._patience_s:
                few = f"fewer than {keepers} people are here with room for a copy (see limits.disk_gb)"
                raise StoreError(few if lacks_people else "a member has gone before its part was copied")
            if now - max(began, self._keeper.progress_at) > STALLED_S:
                raise StoreError(f"no file of it has reached its keepers for {STALLED_S:.0f} s")
            await asyncio.sleep(LOOK_S)

    def _is_kept(self, part: Collection[str]) -> bool:
        return len(people_with(part, self._keeper.disks.values())) >= self._keepers_needed(part)

    def _keepers_needed(self, part: Collection[str]) -> int:
        return self._rules.keepers

    @property
    def _patience_s(self) -> float:
        """How long a file may be with nobody who is present."""
        return IMPOSSIBLE_S

    async def until_spread(self, manifest: str) -> None:
        """Wait until enough people have a manifest, and for a moment until all have. Raises StoreError."""
        await self.until_kept([[manifest]], [manifest])
        for _ in range(round(STRAGGLERS_S / LOOK_S)):
            if all(manifest in disk.files for disk in self._keeper.disks.values()):
                return
            await asyncio.sleep(LOOK_S)
