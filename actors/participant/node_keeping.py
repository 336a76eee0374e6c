"""Replicates the checkpoints of a run on a Ray cluster, whose nodes need not share a folder.

Each participant has its own store, and `KeepingDriver` copies files among them. The driver's checkpoint folder, the
*mirror*, is a further source. This module adds loading a stage from either, and handing files over before leaving.

A *keeper* is a participant whose disk has a copy. A file is *offered* if a keeper that is present has it. The base
class counts copies by `person`, which is the name of a disk here, so participants on one disk count once.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection
from dataclasses import replace

from actors.interface.spec import ParticipantSpec
from actors.keeping.choice import Disk, people_with, stage_copies
from actors.keeping.listing import DISK, LEAVING
from actors.participant.keeping_driver import IMPOSSIBLE_S, LOOK_S, KeepingDriver
from actors.run_events.base import RunEvent
from actors.steps.recovery.deadlines import load_allowance_s
from actors.steps.shared import effects, events
from actors.steps.shared.shard_jobs import Payload
from actors.steps.shared.step_state import StepContext
from checkpoint.catalog import CheckpointState, inspect
from checkpoint.format.errors import StoreError
from checkpoint.format.names import CheckpointId
from checkpoint.kept import data_files, metadata_file
from checkpoint.retention import RetentionPolicy, recent_catalog
from checkpoint.storage.store import Store

LISTINGS_S = 3.0
"""The time in which a newcomer learns what the others keep, and the driver's folder gets a small checkpoint."""
ASK_MIRROR_S = 1.0
"""The time between two polls of the driver's folder."""


class NodeKeeping(KeepingDriver):
    """A `KeepingDriver` that counts copies by disk instead of by person, and can also read the driver's folder.

    The files are not sealed, so a guest with a ticket neither hears of them nor gets one.
    """

    def __init__(
        self,
        spec: ParticipantSpec,
        context: StepContext,
        send: Callable[[str, object, Payload], None],
        report: Callable[[RunEvent], None],
    ) -> None:
        super().__init__(spec, context, DISK + spec.disk, send, report)
        self._mirror = spec.mirror
        self._members: set[str] = set()
        """The peers that the driver has started."""
        self._fetches = 0
        """Counts the calls of `fetch`, so that an older call notices that a newer one has replaced it."""

    def handle(self, event: object) -> None:
        """Pass an event to the keeper, unless it is a guest's connection or message."""
        if isinstance(event, events.PeerUp) and not event.ticket:
            self._members.add(event.peer)
        if not isinstance(event, events.PeerUp | events.Received) or event.peer in self._members:
            super().handle(event)

    def _keepers_needed(self, part: Collection[str]) -> int:
        """Return how many disks must have a part: at most as many as can, so that one node still gets checkpoints."""
        disks = self._keeper.disks.values()
        able = {disk.person for disk in disks if not (disk.is_full or disk.is_leaving)}
        return max(1, min(self._rules.keepers, len(able | people_with(part, disks))))

    @property
    def _patience_s(self) -> float:
        """How long a file may be unavailable.

        This includes the time of a load, since a writer rereads its part before offering it.
        """
        return IMPOSSIBLE_S + load_allowance_s(self._context)

    # Loading

    async def whole_checkpoints(self) -> tuple[tuple[int, int], ...]:
        """Return the checkpoints that can be loaded, from the keepers who are present or from the driver's folder.

        Raises StoreError if this participant's own folder fails.
        """
        deadline = self._now() + LISTINGS_S
        while True:
            loadable = set(await asyncio.to_thread(self._mirrored))
            good = await asyncio.to_thread(self._folder.good)
            manifests = self._folder.manifests
            disks = self._keeper.disks.values()
            loadable |= {id for id in good if id in manifests and all(stage_copies(manifests[id], disks))}
            places = tuple((id.timeline, id.commit) for id in sorted(loadable, reverse=True))
            newest = self._context.saved.newest_checkpoint
            if newest[1] < 0 or newest in places or self._now() >= deadline:
                return places
            await asyncio.sleep(ASK_MIRROR_S)

    def _mirrored(self) -> list[CheckpointId]:
        """Return the complete checkpoints in the driver's folder; none if it cannot be read."""
        with contextlib.suppress(StoreError):  # the keepers may have all that is needed
            catalog = recent_catalog(Store.open(self._mirror), RetentionPolicy.of(self._rules))
            return [entry.id for entry in catalog if entry.state is CheckpointState.GOOD]
        return []

    async def fetch(
        self,
        effect: effects.FetchCheckpoint,
        load: Callable[[effects.FetchCheckpoint], None],
        tell: Callable[[events.Event], None],
    ) -> None:
        """Find a store with this stage of a checkpoint and call `load` with its URL, or tell `CheckpointUnusable`."""
        self._fetches += 1
        number = self._fetches

        def is_awaited() -> bool:
            return number == self._fetches and self._context.timeouts.is_running(("fetch",))

        id = CheckpointId(effect.timeline, effect.commit)
        try:
            # The checkpoint with which the run begins comes from `checkpoint.resume`, and needs no search.
            url = self._rules.resume if effect.first else await self._find(id, is_awaited)
        except StoreError as error:
            if is_awaited():
                tell(events.CheckpointUnusable(id.timeline, id.commit, f"the store fails: {error}", damaged=False))
            return
        if url and is_awaited():
            load(replace(effect, url=url))
        elif is_awaited():
            why = f"no node has stage {self._context.me.stage} of {id.folder} any more"
            tell(events.CheckpointUnusable(id.timeline, id.commit, why))

    async def _find(self, id: CheckpointId, is_awaited: Callable[[], bool]) -> str:
        """Return the URL of a store that has this stage; empty if none has. Raises StoreError.

        1. If this node sees the driver's folder as a local path, and the checkpoint is complete there, use that folder.
        2. Fetch the stage from its keepers into this participant's own store. They come before a remote driver's
           folder, since all stages would share the link and the disk of the driver's node.
        3. If no keeper has offered the files for `LISTINGS_S`, or this disk refuses them, poll the driver's folder too.
           Give up after `_patience_s`.
        """
        mirror = Store.open(self._mirror)
        if mirror.is_local and await asyncio.to_thread(_has_whole, mirror, id):
            return self._mirror
        offered_at = self._now()
        with self.needing(id, self._context.me.stage):
            while is_awaited():
                paths = self._stage_files(id)
                if self.has(paths):
                    return self._rules.url
                if self.is_offered(paths) and not self._problem:
                    offered_at = self._now()
                if (waited_s := self._now() - offered_at) < LISTINGS_S:
                    await asyncio.sleep(LOOK_S)
                elif await asyncio.to_thread(_has_whole, mirror, id):
                    return self._mirror
                elif self._problem and self.is_offered(paths):
                    raise StoreError(self._problem)
                elif waited_s > self._patience_s:
                    break
                else:
                    await asyncio.sleep(ASK_MIRROR_S)
        return ""

    def _stage_files(self, id: CheckpointId) -> list[str]:
        """Return what the shards need of a checkpoint, as far as that is known here."""
        paths = [id.manifest]
        manifest = self._folder.manifests.get(id)
        if manifest is None:
            return paths
        for stage in manifest.stages:
            folder = id.stage(stage.stage)
            paths += [f"{folder}/{part.index_file}" for part in stage.parts]
            if stage.dcp is not None:
                paths.append(f"{folder}/{metadata_file(stage.dcp, kept=True)}")
            if stage.stage == self._context.me.stage:
                paths += [path for part in stage.parts for path in data_files(id, stage.stage, part)]
        return paths

    # Leaving

    def begin_leaving(self) -> None:
        """Let the others copy what this participant keeps, while it still takes part."""
        with contextlib.suppress(StoreError):  # without the marker, they make new copies once it has gone
            self._folder.store.create(LEAVING, b"1")
        self.wake()

    async def hand_over(self, depart: Callable[[], None]) -> None:
        """Call `depart` once those who stay have this participant's files, or no file has moved for a while."""
        self.begin_leaving()
        began = self._now()
        while self._has_only_copies():
            if self._now() - max(began, self._keeper.progress_at) > self._patience_s:
                break
            await asyncio.sleep(LOOK_S)
        depart()

    def _has_only_copies(self) -> bool:
        """Whether the newest whole checkpoint, or a later one, would lose a file that somebody else could keep."""
        disks: dict[str, Disk] = dict(self._keeper.disks)
        own = disks.pop(self._context.me.peer_id)
        staying = [disk for disk in disks.values() if not disk.is_leaving]
        if all(disk.is_full for disk in staying):
            return False
        whole = next(iter(self._whole), CheckpointId(0, 0))
        ids = {place.checkpoint for place in own.places.values() if place.checkpoint}
        later = sorted(id for id in ids if id > whole and self._may_exist(id))
        needed = {whole, *later[-1:]}
        paths = (path for path, place in own.places.items() if place.checkpoint in needed)
        return not all(people_with([path], staying) for path in paths)


def _has_whole(store: Store, id: CheckpointId) -> bool:
    return inspect(store, id).state is CheckpointState.GOOD
