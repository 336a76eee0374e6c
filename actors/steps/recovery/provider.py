"""Providing the committed state to replicas that are behind: the state of one commit, and each later average.

A replica that is behind asks all others, and fetches chunks from several at once. A provider keeps the state and the
averages as long as they may be requested. The shards first *export* the state: to a file, or *live*, which means that
it is read from their memory until the next update. In an open run, *founders* are the trusted members, and a *holder*
is a founder that keeps a stage's state.

    StateRequest ─> ExportState ─> StateExported ─> StateOffer of the state, and of each later average
    ChunkRequest ─> StateChunk

A peer is in `_asked` until it gets its first offers. It is then in `_receivers`, and is offered each new average until
it takes part in a commit. `_snapshot` is the exported state, which has nothing to do with the periodic snapshots on the
disk.
"""

from __future__ import annotations

import math
import zlib
from dataclasses import dataclass, replace

from actors.run_events.parameters import StateNotProvided, StateProvided, StateRefused
from actors.steps.averaging.formats import without_values
from actors.steps.consensus.membership_messages import RequestDenied
from actors.steps.recovery.chunking import ChunksInMemory, RoundedChunks
from actors.steps.recovery.transfer_messages import (
    ChunkRequest,
    ChunkUnavailable,
    StateChunk,
    StateOffer,
    StateRequest,
    TransferKind,
)
from actors.steps.shared.arrays import KeptGradient, average_digest, chunk_size
from actors.steps.shared.effects import ExportState
from actors.steps.shared.events import RoundStored, StateExported, StateNotExported
from actors.steps.shared.founders import founders_among
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.parameter_hashes import has_hash_for_joiner
from actors.steps.shared.part import Part, on_event, on_message, on_timer
from actors.steps.shared.shard_jobs import ChunkOf, ChunkSource
from actors.steps.shared.stage_assignment import may_hold
from actors.steps.shared.step_state import PendingUpdate, StepContext

MAX_FETCHERS = 8
"""The most participants that one replica serves at a time."""
MAX_AVERAGES = 8
"""Averages that are kept. A replica that needs an earlier one begins with a newer state."""
MAX_AVERAGE_BYTES = 2 << 30
"""Memory for them. The newest two are always kept, as a replica still fetches one when the next is made."""
MAX_POSTPONED = 4096
IDLE_FLOORS = 6.0
"""Shortest timeouts without a request after which the state is dropped."""


def kept_averages(nbytes: int) -> int:
    """Return how many averages of this size a provider keeps."""
    return min(MAX_AVERAGES, max(2, MAX_AVERAGE_BYTES // nbytes))


def may_receive(context: StepContext, peer: str) -> bool:
    """Whether the committed log gives this stage to a peer. If not, the peer is told."""
    stage = context.me.stage
    if may_hold(context, peer, stage):
        return True
    context.notify(StateRefused(context.named(peer), stage))
    context.send(peer, RequestDenied(f"stage {stage} was not given to you, or is more of the model than you may hold"))
    return False


@dataclass(frozen=True)
class _Kept:
    """Something that can be fetched here."""

    source: ChunkSource
    offer: StateOffer
    is_live: bool = False
    """Whether it is read from the shards' memory, and so ends with their next update."""


class StateProvider(Part):
    """Offers this replica's state, and the averages of later commits, to replicas that are behind.

    It answers the requests of their `StateFetcher`, and `StageState` calls `applied` after each update. Every request,
    also that for a single chunk, has to pass `may_receive`: only a peer that the committed view has assigned to this
    stage, within its share of the model, gets anything.

    One exported state serves all who ask. `MAX_FETCHERS` and `MAX_AVERAGES` bound what is kept, and it is dropped when
    nobody asks any more. A request that cannot be served may get no answer, so the asking side repeats it.

    A holder keeps the newest averages although nobody has asked, for members that are off at the moment.

    In a run with holders and local steps (`custody.spares_disks`), states are provided live. If a transfer outlasts the
    round, one founder of the stage writes the state to its disk, and provides the rest.
    """

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._receivers: dict[str, int] = {}
        """Peer -> newest commit that was offered to it, or that it holds."""
        self._asked: dict[str, StateRequest] = {}
        """Peer -> its request that is not answered yet."""
        self._exporting: str | None = None
        """Hash of the parameters of the state that the shards export; None while they export none."""
        self._last: PendingUpdate | None = None
        self._snapshot: _Kept | None = None
        """The newest exported state."""
        self._replaced: _Kept | None = None
        """In a large mesh or with holders: the state before it, while that is fetched, which can outlast a round."""
        self._averages: dict[int, _Kept] = {}
        """Commit -> the average that leads to it. Without gaps, the newest last."""
        self._exports_live = False
        self._needs_file = False
        """Whether a round has ended before a state in memory could even be offered."""
        self._read_at = -math.inf
        """When the state was last offered or read."""
        self._postponed: list[tuple[str, ChunkRequest]] | None = None
        """The requests that wait while the state moves from memory to the disk."""

    # Requests

    @on_message(StateRequest)
    def on_request(self, peer: str, message: StateRequest) -> None:
        """Queue the request of a replica that is behind, if it may have this stage and there is room, and serve it."""
        if not may_receive(self._context, peer):
            return
        if not self._has_room_for(peer) and peer not in self._receivers:
            self._context.ignore("too many requests for the state")
            return
        self._receivers.pop(peer, None)
        self._asked[peer] = message
        self.serve()

    def _has_room_for(self, peer: str) -> bool:
        fetchers = len(self._receivers) + len(self._asked)
        return fetchers < self._context.custody.most_fetchers(peer, MAX_FETCHERS)

    def is_asked(self) -> bool:
        """Whether a replica is catching up here, and so needs the next average in the machine's memory."""
        return bool(self._asked or self._receivers)

    @property
    def _keeps_averages(self) -> bool:
        return bool(self._context.custody.history_keepers([self._context.me.peer_id]))

    def peer_up(self, peer: str) -> None:
        """Serve the open requests, since the peer that is now reachable may have made one."""
        self.serve()

    def parameters_ready(self) -> None:
        """Answer those that asked for this commit."""
        self.serve()

    def parameters_hashed(self) -> None:
        """Serve the requests for a state, which can only be offered with its hash."""
        self.serve()

    def serve(self) -> None:
        """Answer all requests that can be answered."""
        context = self._context
        if not context.ready or not self._asked:
            return
        self._keep_last()
        self._drop_outdated()
        # If all ask for the newest state, a third export would end the transfers of the first.
        is_full = context.recovery.fetches_newest_state and self._replaced is not None
        for peer, request in list(self._asked.items()):
            if peer not in context.peers.reachable:
                continue  # the answer would be lost
            state_commit = self._snapshot.offer.commit if self._snapshot is not None else -1
            # Offer only averages if they suffice, or else the exported state and the averages since. If that state is
            # too old or missing, export a new one, and answer when it is ready.
            if self._leads_here(request.commit):
                self._offer_averages(peer, request.commit)
            elif (is_full or state_commit >= max(request.oldest_useful, 0)) and self._leads_here(state_commit):
                assert self._snapshot is not None
                context.send(peer, self._snapshot.offer)
                self._read_at = context.now
                self._offer_averages(peer, state_commit)
            elif (
                context.held.commit >= request.oldest_useful
                and self._exporting is None
                and has_hash_for_joiner(context)
            ):
                self._export(is_live=context.custody.spares_disks and not self._needs_file)

    def _export(self, *, is_live: bool) -> None:
        context = self._context
        commit = context.held.commit
        self._exporting = context.held.parameter_hash
        self._exports_live = is_live
        self._needs_file = False
        # A holder's export to the disk also serves as its snapshot of that commit.
        is_snapshot = context.custody.spares_disks and self._keeps_averages and not is_live
        context.out.append(ExportState(commit, is_live, context.timeline_of(commit) if is_snapshot else None))

    def before_update(self) -> None:
        """Export a live state to the disk if it is still being fetched, and it is this founder's turn."""
        context = self._context
        self._drop_outdated()
        is_fetched = self._receivers and context.now < self._read_at + context.setup.min_timeout_s
        if not (self._snapshot and self._snapshot.is_live and is_fetched and self._exporting is None):
            return
        replicas = {member.peer_id for member in context.view.replicas(context.me.stage)} - self._receivers.keys()
        founders = founders_among(context, sorted(replicas.intersection(context.decision.holders)))
        keepers = context.custody.history_keepers(founders) or founders
        turn = zlib.crc32(str(context.held.commit).encode())
        if keepers and keepers[turn % len(keepers)] == context.me.peer_id:
            self._postponed = []
            self._export(is_live=False)

    def _is_in_memory(self, commit: int) -> bool:
        held = self._context.held
        return held.commit == commit and held.applying is None and not held.loading

    def _drop_outdated(self) -> None:
        if self._snapshot and self._snapshot.is_live and not self._is_in_memory(self._snapshot.offer.commit):
            self._snapshot = self._replaced
            self.drop_replaced()

    def _answer_postponed(self) -> None:
        postponed = self._postponed or []
        self._postponed = None
        for peer, request in postponed:
            self.on_chunk_request(peer, request)

    def _leads_here(self, commit: int) -> bool:
        """Whether the averages kept here lead from that commit to the held one."""
        reached = self._context.held.commit
        while reached > commit and reached in self._averages:
            reached -= self._averages[reached].offer.length
        return 0 <= commit == reached

    def _offer_averages(self, peer: str, since: int) -> None:
        context = self._context
        del self._asked[peer]
        context.send(peer, context.decided)
        for commit, kept in self._averages.items():
            if since < commit <= context.held.commit:
                context.send(peer, kept.offer)
        self._receivers[peer] = context.held.commit

    # What is provided

    @on_event(StateExported)
    def exported(self, event: StateExported) -> None:
        """The shards have exported the state: offer it to all that asked."""
        context = self._context
        commit = event.commit
        hashes = event.state.hashes
        proof = self._exporting or ""
        self._exporting = None
        self._drop_outdated()
        # An update has overtaken the live export. The next export goes to a file, except at a contributor.
        if self._exports_live and not self._is_in_memory(commit):
            self._needs_file = context.custody.exports_outdated_state
            self.serve()
            return
        offer = StateOffer(TransferKind.STATE, commit, context.timeline_of(commit), hashes, proof, 1.0, 1)
        keeps_replaced = context.mesh.rules.keeps_replaced_state or context.recovery.fetches_newest_state
        self._replaced = self._snapshot if keeps_replaced else None
        self._snapshot = _Kept(event.state, offer, self._exports_live)
        if self._replaced is not None:
            self._restart_idle_timer("replaced")
        self._restart_idle_timer()
        receivers = sorted(context.name(peer) for peer in self._asked if peer in context.peers.reachable)
        if self._postponed is None:
            context.notify(StateProvided(context.me.name, commit, tuple(receivers)))
        self._answer_postponed()
        self.serve()

    @on_event(RoundStored)
    def round_stored(self, event: RoundStored) -> None:
        """Free the memory of an average that is on the disk now."""
        kept = self._averages.get(event.commit)
        if kept is not None and kept.offer.chunks == event.average.hashes:
            self._averages[event.commit] = replace(kept, source=event.average)

    @on_event(StateNotExported)
    def not_exported(self, event: StateNotExported) -> None:
        """Drop the requests after a failed export, as with a full disk. Their senders ask others, or ask again."""
        self._exporting = None
        self._asked.clear()
        self._answer_postponed()
        self._context.notify(StateNotProvided(self._context.me.name, event.commit, event.reason))

    def applied(self, last: PendingUpdate) -> None:
        """Offer the average of a new commit to all receivers that hold the commit before it."""
        context = self._context
        self._last = last
        if last.codes and not isinstance(last.average, KeptGradient):  # the next part needs the vector's memory
            self._last = replace(last, average=without_values(last.average))
        # This average never left the devices, so it cannot be offered. The receivers need the new state instead.
        if isinstance(last.average, KeptGradient):
            self._asked |= dict.fromkeys(self._receivers, StateRequest(-1, last.commit))
            self._receivers.clear()
        if self._receivers or self._asked or self._keeps_averages:
            self._keep_last()
        for peer, commit in list(self._receivers.items()):
            if commit == last.commit - last.length and last.commit in self._averages:
                self._receivers[peer] = last.commit
                context.send(peer, context.decided)
                context.send(peer, self._averages[last.commit].offer)
            elif commit < last.commit:
                del self._receivers[peer]  # it asks again
        if not self._receivers and not self._asked:
            self._forget()
        self.serve()

    def forget_last(self) -> None:
        """Release the newest average, which no replica needs any more, so that the next gradient gets its memory."""
        self._last = None

    def _keep_last(self) -> None:
        """Keep the newest average."""
        last = self._last
        if last is None or last.commit in self._averages or last.commit != self._context.held.commit:
            return
        if isinstance(last.average, KeptGradient):
            return
        if last.commit - last.length not in self._averages:
            self._averages.clear()
        average: ChunkSource
        if last.codes:
            average = RoundedChunks(last.codes, last.hashes)
            nbytes = sum(map(len, last.codes))
        else:
            size = chunk_size(len(last.average), last.replicas)
            average = ChunksInMemory(last.average, size, last.hashes)
            nbytes = last.average.nbytes
        offer = StateOffer(
            TransferKind.AVERAGE,
            last.commit,
            self._context.timeline_of(last.commit),
            average.hashes,
            average_digest(last.hashes),
            last.clip_factor,
            last.replicas,
            length=last.length,
            codec_learns=last.codec_learns,
            load_signs=last.load_signs,
        )
        self._averages[last.commit] = _Kept(average, offer)
        while len(self._averages) > self._context.custody.kept_averages(kept_averages(nbytes)):
            del self._averages[next(iter(self._averages))]

    @on_message(ChunkRequest)
    def on_chunk_request(self, peer: str, message: ChunkRequest) -> None:
        """Send a chunk."""
        if message.part not in (TransferKind.STATE, TransferKind.AVERAGE) or self._context.finished:
            self._context.ignore("a request for a chunk that is not provided here")
            return
        if not may_receive(self._context, peer):
            return
        context = self._context
        self._drop_outdated()
        kept = self._kept(message)
        may_come = kept is None and message.part is TransferKind.STATE
        if may_come and self._postponed is not None and len(self._postponed) < MAX_POSTPONED:
            self._postponed.append((peer, message))
            return
        if kept is None or not 0 <= message.chunk < len(kept.offer.chunks):
            context.send(peer, ChunkUnavailable(message.part, message.commit))
            return
        self._restart_idle_timer()
        if kept is self._snapshot:
            self._read_at = context.now
        if kept is self._replaced:
            self._restart_idle_timer("replaced")
        chunk = ChunkOf(kept.source, message.chunk)
        context.send(peer, StateChunk(message.part, message.commit, message.chunk), chunk)

    def _kept(self, message: ChunkRequest) -> _Kept | None:
        if message.part is TransferKind.AVERAGE:
            return self._averages.get(message.commit)
        return next(
            (kept for kept in (self._snapshot, self._replaced) if kept and kept.offer.commit == message.commit), None
        )

    # Forgetting

    def _restart_idle_timer(self, timer: str = "snapshot") -> None:
        context = self._context
        context.timeouts.after(context.now, (timer,), IDLE_FLOORS * context.setup.min_timeout_s, "")

    @on_timer("snapshot")
    def overdue(self, timer: str, text: str) -> None:
        """No chunk was requested for a long time: drop what is kept."""
        self._receivers.clear()
        self._forget()

    @on_timer("replaced")
    def drop_replaced(self, timer: str = "", text: str = "") -> None:
        """Free the disk of the state that nobody fetches any more."""
        self._context.timeouts.cancel(("replaced",))
        self._replaced = None

    def _forget(self) -> None:
        self.drop_replaced()
        self._context.timeouts.cancel(("snapshot",))
        self._snapshot = None
        if not self._keeps_averages:
            self._averages.clear()

    def peer_lost(self, peer: str) -> None:
        """Drop a lost peer's request; it asks again when it is back."""
        self.drop({peer})

    def decided(self, change: DecisionChange) -> None:
        """Drop the requests of replicas that hold the new commit. After a rollback, drop all that is kept."""
        if change.rolled_back:
            self.shards_lost()
        elif change.decision.record is not None:
            self.drop(set(change.decision.holders))

    def drop(self, peers: set[str]) -> None:
        """Drop the requests of these peers."""
        for peer in peers:
            self._receivers.pop(peer, None)
            self._asked.pop(peer, None)

    def shards_lost(self) -> None:
        """Drop all requests and all that is kept. The replicas then ask others."""
        self._exporting = None
        self._postponed = None
        self._last = None
        self._averages.clear()
        self._asked.clear()
        self._receivers.clear()
        self._forget()
