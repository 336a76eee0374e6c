"""Copies snapshots between the nodes of a Ray cluster, so that no stage depends on one node's disk.

The pure `SnapshotKeeper` plans which snapshots this participant fetches, deletes and announces. `SnapshotCopies`
carries that plan out on its folder and links. A *provider* is a peer that has a snapshot and sends its chunks on
request. A snapshot's *place* is its (timeline, commit).

A snapshot is fetched for one of two reasons. Usually it is a spare copy of another node's snapshot, and this
participant is one of its *keepers*. Or it is `plan.load`: no replica has the state of this participant's own stage, so
the run waits for this copy, which then displaces any other transfer.

    keep:   list the folder -> _replan (announce, choose what to fetch) -> delete what nobody needs
    fetch:  _copy = check the room -> _download -> _is_intact -> finish the file -> _replan

`spread` is the keeper's table of which node has which snapshot. Snapshots before the place `spread.safe` are no longer
worth copying.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from actors.interface.spec import ParticipantSpec
from actors.keeping.snapshot_choice import KeptSnapshot, SnapshotsKept
from actors.keeping.snapshot_keeper import ANNOUNCE_S, OwnState, Plan, SnapshotKeeper
from actors.participant.keeping_driver import FileChunks
from actors.run_events.base import RunEvent
from actors.run_events.checkpoints import CopyDamaged
from actors.run_events.parameters import StateNotStored
from actors.run_events.storage import SnapshotNotCopied
from actors.shards.supervisor import ShardSupervisor
from actors.steps.recovery.chunk_fetch import ChunkRequests
from actors.steps.recovery.chunking import Chunking
from actors.steps.recovery.download import page
from actors.steps.recovery.local_snapshots import needs_copy
from actors.steps.recovery.transfer_messages import ChunkPage, ChunkRequest, StateChunk, TransferKind
from actors.steps.shared import effects, events
from actors.steps.shared.known_copies import KnownCopies
from actors.steps.shared.save_costs import follows_cost
from actors.steps.shared.shard_jobs import ChunkOf, Payload
from actors.steps.shared.step_state import StepContext
from checkpoint.states.large_files import delete_large_file
from checkpoint.states.snapshot_folder import SNAPSHOT_BLOCK_BYTES, SnapshotFolder, all_snapshots
from checkpoint.states.state_copy import StateCopy, state_identity
from checkpoint.storage.free_space import free_bytes
from sharding.plan.steering import SNAPSHOT_INTERVAL

WINDOW = 16
"""The chunks that one provider is asked for at a time. They wait in memory until they are written."""
PATIENCE_S = 60.0
"""A provider that sends nothing for this long is dropped. Chunks give way to the traffic of steps."""
RETRY_S = 0.25
"""The pause after a copy that was not completed."""
MAX_FAILURES = 3
"""A snapshot is given up after this many failures to fetch or load it."""
REPLACEMENT_S = 120.0
"""A participant whose disk refuses the snapshot of its own stage waits this long to be replaced. It then gives that
snapshot up, so that the run returns to a checkpoint in place, before its driver restarts it."""
SPARE_BYTES = 16 << 20
"""A copy leaves this much of the disk free, beside room for the largest snapshot. A full disk cannot store votes."""
FEW_PEERS = 8
PAUSE_PER_PEER_S = 0.001
"""The pause between two plans, for each peer beyond `FEW_PEERS`. All of them announce each snapshot, and a plan for 64
stages takes milliseconds. Without a pause, plans would fill the event loop."""
LOOK_S = 0.05
"""The time between two polls of whether a snapshot has reached another node."""


@dataclass
class _Transfer:
    """A snapshot that is being fetched."""

    snapshot: KeptSnapshot
    is_to_load: bool
    """Whether this participant's own stage waits for it."""
    requests: ChunkRequests
    heard_at: float
    arrived: dict[int, bytes] = field(default_factory=dict)
    """The chunks that wait to be written."""
    senders: dict[int, str] = field(default_factory=dict)
    dropped: set[str] = field(default_factory=set)
    """The providers that have failed."""
    woken: asyncio.Event = field(default_factory=asyncio.Event)


class SnapshotCopies:
    """Copies snapshots in the background, one at a time, and is the only one to delete old ones.

    All lie in the participant's folder of states under their usual names. So shards load a copy as they load their own
    snapshot. Run `keep` and `fetch` as tasks. Everything runs in one event loop, but for the calls to the disk.

    Args:
        spec: the participant.
        context: of its step protocol.
        shards: write and load the snapshots of its stage.
        send: queues a message with its payload.
        tell: takes events for the step protocol.
        report: takes events for the user.
    """

    def __init__(
        self,
        spec: ParticipantSpec,
        context: StepContext,
        shards: ShardSupervisor,
        send: Callable[[str, object, Payload], None],
        tell: Callable[[events.Event], None],
        report: Callable[[RunEvent], None],
    ) -> None:
        self._spec = spec
        self._context = context
        self._shards = shards
        self._send = send
        self._tell = tell
        self._report = report
        self._now = asyncio.get_running_loop().time
        self._keeper = SnapshotKeeper(context.me.peer_id, spec.node, context.setup.stage_bytes, context.timeline_of)
        self._files: set[KeptSnapshot] = set()
        self._disk = asyncio.Lock()
        """Held while the folder is listed or changed, so that `_files` never goes back in time."""
        self._is_listed = False
        self._state = OwnState()
        self._plan = Plan([], [], [], None)
        self._known = KnownCopies()
        self._woken = asyncio.Event()
        self._has_work = asyncio.Event()
        self._transfer: _Transfer | None = None
        self._failures: Counter[KeptSnapshot] = Counter()
        self._wrong_senders: dict[KeptSnapshot, set[str]] = {}
        """The snapshots that have arrived damaged -> the providers that are known to be the cause."""
        self._problem = ""
        self._refused_since: float | None = None
        """Since when the disk has refused the snapshots for which the run waits."""

    # Events

    def handle(self, event: events.Received | events.PeerUp | events.PeerLost) -> None:
        """Handle a peer's arrival, loss or message. Guests with tickets are ignored."""
        keeper = self._keeper
        if isinstance(event, events.PeerUp) and not event.ticket:
            keeper.peer_up(event.peer)
            self._woken.set()
        elif isinstance(event, events.PeerLost) and event.peer in keeper.peers:
            keeper.peer_lost(event.peer)
            self._replan()  # the step protocol hears of the loss next, and must not count on that disk
            self._woken.set()
        elif isinstance(event, events.Received) and event.peer in keeper.peers:
            self._receive(event)

    def _receive(self, event: events.Received) -> None:
        match event.message:
            case SnapshotsKept() as announcement:
                self._keeper.received(event.peer, announcement)
                self._woken.set()
            case ChunkRequest(part=TransferKind.SNAPSHOT) as request:
                self._provide(event.peer, request)
            case StateChunk(part=TransferKind.SNAPSHOT) | ChunkPage(part=TransferKind.SNAPSHOT) as answer:
                # The link stops reading a peer while its tensors are held, so a slow disk would delay the step.
                data = event.tensors[0].tobytes() if event.tensors else b""
                self._take(event.peer, answer.name, answer.chunk, data)

    def folder_changed(self) -> None:
        """Have the folder listed again, because the shards have written or deleted a snapshot."""
        self._is_listed = False
        self._woken.set()

    def settled(self) -> None:
        """Plan again if the step protocol, which has just handled its events, has changed this participant's state."""
        if self._own_state() != self._state:
            self._woken.set()

    def _own_state(self) -> OwnState:
        context = self._context
        return OwnState(
            stage=context.me.stage,
            is_member=context.paxos.is_admitted,
            is_leaving=bool(context.process.leaving),
            timeline=context.timeline,
            step=context.step,
            held_commit=context.held.commit,
            needs_copy=needs_copy(context),
            saving=self._shards.saving,
        )

    # The folder

    async def keep(self) -> None:
        """Announce what is here, and delete what nobody needs, until the participant closes."""
        while True:
            self._woken.clear()
            async with self._disk:
                while not self._is_listed:
                    await self._list()
                self._replan()
                await self._delete(self._plan.delete)
            if (further_peers := len(self._keeper.peers) - FEW_PEERS) > 0:
                await asyncio.sleep(further_peers * PAUSE_PER_PEER_S)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ANNOUNCE_S / 3):
                    await self._woken.wait()

    def _replan(self) -> None:
        """Make a new plan, send its announcements, wake the fetcher, and tell the step protocol of changed copies."""
        self._state = self._own_state()
        plan = self._plan = self._keeper.plan(self._now(), self._state, sorted(self._files))
        if self._context.ready:
            self._refused_since = None
        for effect in plan.messages:
            self._send(effect.to, effect.message, ())
        if plan.fetch:
            self._has_work.set()
        if self._transfer is not None:
            self._transfer.woken.set()
        safe = self._keeper.spread.safe
        self._failures = Counter(
            {snapshot: count for snapshot, count in self._failures.items() if snapshot.place >= safe}
        )
        self._wrong_senders = {
            snapshot: peers for snapshot, peers in self._wrong_senders.items() if snapshot.place >= safe
        }
        if (known := self._keeper.spread.known_copies()) != self._known:
            self._known = known
            self._tell(events.CopiesChanged(known))

    async def _on_disk[*Arguments, T](self, function: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        """Run a disk call in a thread.

        A call that hangs cannot be interrupted. So a timer repeatedly marks this disk as failed and plans again, and
        other keepers take over its copies.
        """
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def overdue() -> None:
            nonlocal timer
            timer = loop.call_later(ANNOUNCE_S / 3, overdue)
            self._keeper.disk_failed(self._now())
            if self._plan.fetch:
                self._not_written(self._plan.fetch[0], "its disk does not answer")
            self._replan()

        timer = loop.call_later(self._keeper.hung_s, overdue)
        try:
            return await asyncio.to_thread(function, *arguments)
        finally:
            timer.cancel()

    async def _list(self) -> None:
        self._is_listed = True
        on_disk = await self._on_disk(self._read_folder)
        if needs_copy(self._context):  # shards delete what they cannot load, and it is then fetched again
            for snapshot in self._files - on_disk:
                self._failed(snapshot)
        self._files = on_disk

    def _read_folder(self) -> set[KeptSnapshot]:
        snapshots = set()
        for (stage, timeline, commit), path in all_snapshots(self._spec.states_folder).items():
            with contextlib.suppress(OSError):  # it has just been deleted, or is too short to be a state
                snapshots.add(KeptSnapshot(stage, timeline, commit, *state_identity(path)))
        return snapshots

    def _folder_of(self, snapshot: KeptSnapshot) -> SnapshotFolder:
        return SnapshotFolder(self._spec.states_folder, snapshot.stage)

    async def _delete(self, snapshots: Collection[KeptSnapshot]) -> None:
        def delete() -> None:
            for snapshot in snapshots:
                with contextlib.suppress(OSError):  # the next listing finds it again
                    delete_large_file(self._folder_of(snapshot).path(*snapshot.place))

        if snapshots:
            self._files.difference_update(snapshots)
            await self._on_disk(delete)
            if any(snapshot.stage == self._state.stage for snapshot in snapshots):
                self._shards.list_snapshots()

    # Providing and fetching

    def _provide(self, peer: str, request: ChunkRequest) -> None:
        """Answer a peer's request for a chunk; with an empty page if the snapshot or the chunk is not here."""
        snapshot = next((kept for kept in self._files if kept.digest == request.name), None)
        if snapshot is None or not 0 <= request.chunk * SNAPSHOT_BLOCK_BYTES < snapshot.size:
            self._send(peer, page(request, b""), ())
            return
        chunks = FileChunks(self._folder_of(snapshot).path(*snapshot.place), SNAPSHOT_BLOCK_BYTES)
        answer = StateChunk(request.part, request.commit, request.chunk, request.name)
        self._send(peer, answer, ChunkOf(chunks, request.chunk))

    def _take(self, peer: str, name: bytes, chunk: int, data: bytes) -> None:
        """Queue a requested chunk for writing. A chunk of the wrong size drops its provider."""
        transfer = self._transfer
        if transfer is None or name != transfer.snapshot.digest or not transfer.requests.is_owed(chunk, peer):
            return
        if len(data) == Chunking(transfer.snapshot.size, SNAPSHOT_BLOCK_BYTES).elements(chunk):
            transfer.arrived[chunk] = data
            transfer.senders[chunk] = peer
        else:
            transfer.dropped.add(peer)
        transfer.woken.set()

    async def fetch(self) -> None:
        """Fetch what this participant should have, until it closes."""
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            if not self._plan.fetch or self._context.finished:
                continue
            snapshot = self._plan.fetch[0]
            try:
                await self._copy(snapshot)
            except OSError as error:
                self._not_written(snapshot, error.strerror or str(error))
            is_here = snapshot in self._files
            self._replan()
            self._woken.set()
            if not is_here:
                await asyncio.sleep(RETRY_S)

    async def _copy(self, snapshot: KeptSnapshot) -> None:
        """Fetch and verify a snapshot, unless its providers fail or it is no longer needed. Raises OSError."""
        path = self._folder_of(snapshot).path(*snapshot.place)
        is_to_load = snapshot == self._plan.load
        room = snapshot.size + SPARE_BYTES + (0 if is_to_load else self._room_for_next(snapshot))

        def begin() -> StateCopy:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            if (free := free_bytes(path.parent)) < room:
                raise OSError(f"its disk has {free / 1e9:.1f} GB free, and needs {room / 1e9:.1f} GB")
            return StateCopy(path, SNAPSHOT_BLOCK_BYTES)

        copy = await self._on_disk(begin)
        requests = ChunkRequests(Chunking(snapshot.size, SNAPSHOT_BLOCK_BYTES))
        transfer = _Transfer(snapshot, is_to_load, requests, self._now())
        transfer.dropped.update(self._wrong_senders.get(snapshot, ()))
        self._transfer = transfer
        try:
            if await self._download(transfer, copy) and await self._is_intact(transfer, copy):
                await self._on_disk(copy.finish)
                self._problem = ""
                async with self._disk:
                    self._files.add(snapshot)
                if snapshot.stage == self._context.me.stage:
                    self._shards.list_snapshots()
            else:
                await self._on_disk(copy.discard)  # freeing gigabytes takes a while
        except OSError:
            await self._on_disk(copy.discard)
            raise
        finally:
            self._transfer = None
            copy.discard()

    def _room_for_next(self, copied: KeptSnapshot) -> int:
        """Return the bytes that a copy leaves free for this participant's next snapshot."""
        waits_for_copy = follows_cost(self._context.setup, SNAPSHOT_INTERVAL)
        replaces_one = any(kept.stage == copied.stage and kept.place < copied.place for kept in self._files)
        if waits_for_copy and replaces_one:  # the older commit's files are gone by then
            return 0
        return max(kept.size for kept in (copied, *self._files))

    async def _download(self, transfer: _Transfer, copy: StateCopy) -> bool:
        """Write chunks as they arrive from all providers. Return whether all have."""
        snapshot = transfer.snapshot
        requests = transfer.requests
        while not requests.complete:
            offering = self._keeper.spread.providers(snapshot)
            if not offering or self._is_superseded(transfer):
                return False
            if self._now() >= transfer.heard_at + PATIENCE_S:
                transfer.dropped |= requests.outstanding
                transfer.heard_at = self._now()
            providers = [peer for peer in offering if peer not in transfer.dropped]
            # After a damaged copy, use one provider only, so that further damage shows who has caused it.
            if snapshot in self._wrong_senders:
                providers = providers[:1]
            if not providers:
                self._failed(snapshot)
                return False
            for peer in set(requests.providers).difference(providers):
                requests.without(peer)
            requests.providers = providers
            owed_chunks: dict[str, int] = {}
            requests.owed(owed_chunks)
            for peer, chunk in requests.ask(providers, owed_chunks, WINDOW):
                self._send(peer, ChunkRequest(TransferKind.SNAPSHOT, snapshot.commit, chunk, snapshot.digest), ())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(transfer.heard_at + PATIENCE_S):
                    await transfer.woken.wait()
            transfer.woken.clear()
            if arrived := transfer.arrived:
                transfer.arrived = {}
                await self._on_disk(copy.write, arrived)
                transfer.heard_at = self._now()
                for chunk in arrived:
                    requests.add(chunk)
        return True

    def _is_superseded(self, transfer: _Transfer) -> bool:
        """Whether a transfer is no longer needed.

        A spare copy goes on even if the plan has meanwhile chosen another keeper for it. Otherwise churn could prevent
        all copies.
        """
        snapshot = transfer.snapshot
        if transfer.is_to_load or self._plan.load is not None:
            return snapshot != self._plan.load
        return snapshot.place < self._keeper.spread.safe or self._state.is_leaving or self._context.finished

    async def _is_intact(self, transfer: _Transfer, copy: StateCopy) -> bool:
        """Verify a downloaded copy. Report damage, and remember its sender if only one can be the cause."""
        snapshot = transfer.snapshot
        wrong = await self._on_disk(copy.wrong_chunks, snapshot.digest)
        if wrong:
            senders = {transfer.senders[chunk] for chunk in wrong if chunk in transfer.senders}
            known = self._wrong_senders.setdefault(snapshot, set())
            if len(senders) == 1:
                known.update(senders)
            name = self._folder_of(snapshot).path(*snapshot.place).name
            self._report(CopyDamaged(name, tuple(sorted(map(self._context.name, senders)))))
        return not wrong

    def _not_written(self, snapshot: KeptSnapshot, problem: str) -> None:
        self._keeper.disk_failed(self._now())
        if snapshot == self._plan.load:
            self._not_loadable(snapshot, problem)
        elif not self._problem:
            self._report(SnapshotNotCopied(self._spec.name, snapshot.stage, problem))
        self._problem = problem

    def _not_loadable(self, snapshot: KeptSnapshot, problem: str) -> None:
        """Report that this disk refuses the snapshot which the stage needs, and give up after `REPLACEMENT_S`.

        The snapshot is intact, so another node should take this stage. The report makes the driver look for one.
        """
        if self._refused_since is None:
            self._refused_since = self._now()
            self._report(StateNotStored(self._spec.name, snapshot.commit, problem))
        elif self._now() - self._refused_since >= REPLACEMENT_S:
            self._failed(snapshot)

    def _failed(self, snapshot: KeptSnapshot) -> None:
        self._failures[snapshot] += 1
        if self._failures[snapshot] == MAX_FAILURES:
            self._keeper.give_up(snapshot)

    # Warnings

    async def save_off_node(self) -> int | None:
        """Snapshot the commit that the shards hold, and return it once another node has it. The caller sets a deadline.

        Call it for a stage's last replica, after it has begun to leave. Returns None if the shards hold no commit, if
        the disk refuses the snapshot, or if no other node can keep it.
        """
        context = self._context
        while context.held.applying is not None:  # noqa: ASYNC110
            await asyncio.sleep(LOOK_S)
        stage = context.me.stage
        commit = context.held.commit
        place = (context.timeline_of(commit), commit)
        self._replan()
        if commit < 0 or not self._keeper.spread.has_keeper_beside(stage, self._spec.node):
            return None
        if place not in context.saved.snapshots:
            self._shards.execute(effects.SaveSnapshot(*place))
        while not self._keeper.spread.nodes_with(stage, place) - {self._spec.node}:
            is_here = place in self._shards.saving or place in context.saved.snapshots
            if not is_here or not self._keeper.spread.has_keeper_beside(stage, self._spec.node):
                return None
            await asyncio.sleep(LOOK_S)
        return commit
