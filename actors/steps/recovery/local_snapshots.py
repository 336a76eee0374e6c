"""Saves snapshots of this stage on the local disk, and restores the stage when its parameters are missing.

A snapshot is written when the shards reach a commit at which one is due. After a restart or a rollback, `restore` tries
these sources in order: a snapshot of the step's commit, the checkpoint that the step began from, the initial weights,
and an earlier snapshot, to which later averages are applied. If there is none, `StateFetcher` asks the other replicas.
On a cluster, snapshots may also have *copies* on other nodes.

Two kinds of run differ from that:

- If a driver supervises the run (`setup.is_supervised`), the shards outlast a rollback. A restore may then be overtaken
  by the next one (`_abandoned`), and commit 0 has to be loaded like any other. `_schedule` times the snapshots if they
  are copied.
- In an open run, a *holder* is a trusted member that keeps a stage's state. It saves after each round, perhaps only the
  round's average (`_round`), and only a holder restores an earlier snapshot.
"""

from __future__ import annotations

from actors.run_events.parameters import CheckpointNotLoaded, SnapshotRestored
from actors.steps.averaging.formats import ExactFormat
from actors.steps.consensus.decision import UnusableCheckpoint
from actors.steps.recovery.deadlines import await_load
from actors.steps.shared.arrays import KeptGradient
from actors.steps.shared.effects import (
    AppliedRound,
    DeleteSnapshot,
    FetchCheckpoint,
    LoadInitialState,
    LoadSnapshot,
    SaveSnapshot,
)
from actors.steps.shared.events import CheckpointUnusable, CopiesChanged, KeysNotGiven, SnapshotsListed, StateRestored
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.parameter_hashes import note_hash
from actors.steps.shared.part import Part, on_event, on_timer
from actors.steps.shared.round_lengths import is_due
from actors.steps.shared.save_costs import follows_cost, skips_first_snapshot
from actors.steps.shared.snapshot_schedule import SnapshotSchedule
from actors.steps.shared.step_state import StepContext
from sharding.plan.steering import SNAPSHOT_INTERVAL

FETCH_FLOORS = 180.0
"""Shortest timeouts that loading a stage from the checkpoint store may take: an hour if that is twenty seconds."""
_STORE_BYTES_PER_S = 4e6
"""It may take a further second for this many bytes of the stage's memory, since the store may be far away."""
RETRY_FLOORS = 2.0
"""After the store has failed, a checkpoint is tried again after this many shortest timeouts. Meanwhile replicas can
provide the state, and the leader can admit a newcomer that reaches the store."""
LONGEST = 400
"""The most characters of a failure's reason that are sent to others."""


def needs_copy(context: StepContext) -> bool:
    """Whether only a snapshot can give this participant the state of its stage. It then fetches a copy."""
    if context.ready or context.held.restoring or context.held.applying is not None or context.me.stage < 0:
        return False
    if context.step <= context.setup.first_commit and not context.decision.rollbacks:
        return False  # new shards begin with that state
    others = {replica.peer_id for replica in context.view.replicas(context.me.stage)} - {context.me.peer_id}
    return others.isdisjoint(context.peers.reachable.intersection(context.decision.holders))


def loadable_snapshots(context: StepContext) -> tuple[int, ...]:
    """Return the commits of its stage that this participant has on its disk, or would fetch from another."""
    copied = context.saved.copies.commits_of(context.me.stage)
    # The leader waits for a member that lists the step under way. So list that only if its copy will be fetched.
    newest = context.step if copied and needs_copy(context) else context.step - 1
    return tuple(sorted({*context.rollback_candidates, *(commit for commit in copied if commit <= newest)}))


class LocalSnapshots(Part):
    """Saves and restores states of this participant's stage."""

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._asked = -1
        """The commit whose snapshot was requested last."""
        self._earlier: int | None = None
        """The commit of the snapshot that is being restored, if it is older than the step under way."""
        self._restored: tuple[int, int] | None = None
        """The timeline and the commit whose restore was begun last."""
        self._abandoned: list[tuple[int, int]] = []
        """The same of the restores that were given up, and that the shards have not answered yet."""
        self._loads_initial = False
        """Whether that restore needs no snapshot, but the initial weights."""
        self._dropped: set[tuple[int, int]] = set()
        """The snapshots whose deletion was already requested."""
        self._schedule = SnapshotSchedule(context.now) if context.setup.copies_snapshots else None
        if self._schedule is not None:
            context.saved.costs.snapshots = self._schedule

    def decided(self, change: DecisionChange) -> None:
        """Drop the snapshots of another stage or of an abandoned timeline, and a restore that is no longer needed."""
        context = self._context
        if self._schedule is not None and context.view.peers != change.view_before.peers:
            lost = change.view_before.peers - context.view.peers - context.peers.reachable
            self._schedule.members_changed(context.now, len(lost) if context.paxos.is_admitted else 0)
        if change.stage_changed:
            self._context.saved.snapshots = frozenset()
            self.shards_lost()
        elif change.rolled_back:
            self._asked = -1  # that commit may come again
            context.saved.costs.snapshots.abandon()
            needed = (context.timeline_of(context.step), context.step)
            if context.setup.is_supervised and context.held.restoring and self._restored != needed:
                self._abandon_restore()
            self.tidy()

    def _abandon_restore(self) -> None:
        """Give up the restore under way. The shards finish it before the next one, and their answer is ignored."""
        if self._restored is not None:
            self._abandoned.append(self._restored)
        self._context.held.restoring = False
        self._context.timeouts.cancel(("load",))
        self._context.timeouts.cancel(("fetch",))

    @on_event(CopiesChanged)
    def copies_changed(self, event: CopiesChanged) -> None:
        """Note which snapshots other nodes have. The leader may be waiting to hear that this stage can be loaded."""
        context = self._context
        before = loadable_snapshots(context)
        context.saved.copies = event.copies
        if self._schedule is not None:
            self._schedule.copies_changed(context.now, event.copies)
        if needs_copy(context) and loadable_snapshots(context) != before:
            context.parameters_changed()

    @on_event(SnapshotsListed)
    def listed(self, event: SnapshotsListed) -> None:
        """Note which snapshots are on the disk.

        If the one that is being restored is not among them, it could not be read.
        """
        context = self._context
        context.saved.snapshots = event.snapshots
        if self._schedule is None:  # otherwise a save lasts until it is copied
            context.saved.costs.snapshots.end(context.now)
        self.tidy()
        is_there = self._can_restore() or self._earlier in context.rollback_candidates or self._loads_initial
        if context.timeouts.is_running(("load",)) and context.held.restoring and not is_there:
            context.held.restoring = False
            context.timeouts.cancel(("load",))
        if not context.ready:
            context.parameters_changed()

    def tidy(self) -> None:
        """Delete snapshots of abandoned timelines, so that the newest useful ones are kept."""
        context = self._context
        for timeline, commit in sorted(context.saved.snapshots - self._dropped):
            if timeline <= context.timeline and timeline != context.timeline_of(commit):
                self._dropped.add((timeline, commit))
                context.out.append(DeleteSnapshot(timeline, commit))

    def parameters_ready(self) -> None:
        """Save a snapshot, if it is due."""
        context = self._context
        context.held.is_fresh = False
        every = self._interval()
        commit = context.held.commit
        length = context.setup.rounds.length(commit)  # the same for all stages, however the round ends
        # A snapshot is due at the interval, at the run's first commit, or if the newest decision adds one.
        is_first = commit == context.setup.first_commit
        is_added = commit == context.step and context.decision.adds_snapshot
        due = every > 0 and (is_due(every, commit, length) or is_first or is_added)
        if not due or self._is_postponed(commit) or commit in (self._asked, *context.rollback_candidates):
            return
        self._asked = commit
        if not is_first:  # that one competes with the start of the run
            context.saved.costs.snapshots.begin(context.now, commit)
        context.out.append(SaveSnapshot(context.timeline_of(commit), commit, self._round() if every == 1 else None))

    def _is_postponed(self, commit: int) -> bool:
        """Whether a snapshot that is due is left out for its cost. Only the newest decision is known to want one."""
        context = self._context
        if commit == context.setup.first_commit:
            return skips_first_snapshot(context.setup)
        if commit != context.step:
            return follows_cost(context.setup, SNAPSHOT_INTERVAL)
        return context.decision.postpones_snapshot

    def _round(self) -> AppliedRound | None:
        """Return the average that may be stored in the place of the state."""
        context = self._context
        last = context.held.applied
        if not context.custody.spares_disks or last is None or isinstance(last.average, KeptGradient):
            return None
        step = last.commit - last.length
        if context.setup.codec_steps.prepares(step) or last.load_signs:  # the average alone does not give the state
            return None
        exact = ExactFormat(len(last.average), last.replicas)
        chunks = last.codes or tuple(last.average[exact.span(chunk)] for chunk in range(exact.count))
        return AppliedRound((context.timeline_of(step), step), chunks, exact.length, last.replicas, last.codec_learns)

    def _interval(self) -> int:
        """Return the steps between two snapshots; 0 for none."""
        return self._context.custody.snapshot_interval(self._context.setup.train.local_snapshot_interval)

    def parameters_missing(self) -> None:
        """Restore the parameters, if the shards can take them now."""
        if self._context.held.built and not self._context.held.loading:
            self.restore()

    def restore(self) -> bool:
        """Load the state that the step needs, or a holder's newest one; return whether one is on its way."""
        context = self._context
        if context.held.restoring:
            return True
        self._earlier = None
        self._loads_initial = False
        if self._can_restore():
            self._load(context.step)
        elif (source := self._source()) is not None and self._may_fetch(source):
            context.out.append(FetchCheckpoint(*source, context.step == context.setup.first_commit))
            text = f"{context.me.name} did not get commit {context.step} from the checkpoint store"
            context.timeouts.after(context.now, ("fetch",), self._fetch_s(), text)
        elif self._has_returned_to_start and context.held.initial and source is None:
            self._loads_initial = True
            context.out.append(LoadInitialState())
            await_load(context)
        elif (earlier := context.custody.snapshot_to_replay()) is not None:
            self._earlier = earlier
            self._load(earlier)
        else:
            return False
        commit = context.step if self._earlier is None else self._earlier
        self._restored = (context.timeline_of(commit), commit)
        context.held.restoring = True
        context.held.commit = -1  # the shards hold neither the one nor the other meanwhile, nor after a failure
        return True

    def _fetch_s(self) -> float:
        context = self._context
        setup = context.setup
        seconds = FETCH_FLOORS * setup.min_timeout_s + setup.needs(context.me.stage) / _STORE_BYTES_PER_S
        return context.timeouts.growth("fetch") * seconds

    def _load(self, commit: int) -> None:
        context = self._context
        context.out.append(LoadSnapshot(context.timeline_of(commit), commit))
        await_load(context, context.replay_s)

    def _may_fetch(self, source: tuple[int, int]) -> bool:
        """Whether a checkpoint is not known to be damaged, and the pause after a failure of the store is over."""
        failure = self._context.saved.unusable_checkpoints.get(source)
        return failure is None or not (failure.damaged or self._context.timeouts.is_running(("refetch",)))

    def _can_restore(self) -> bool:
        context = self._context
        needs_state = context.step > 0 or not context.held.initial or self._has_returned_to_start
        return needs_state and context.step in context.rollback_candidates

    @property
    def _has_returned_to_start(self) -> bool:
        """Whether shards may have given up a later commit for commit 0, without being replaced."""
        context = self._context
        return context.step == 0 and context.setup.is_supervised and bool(context.decision.rollbacks)

    def _source(self) -> tuple[int, int] | None:
        """The checkpoint that the step under way began from, if any. Without a store, replicas provide it."""
        context = self._context
        if context.step == context.setup.first_commit and context.setup.resumed_timeline >= 0:
            return context.setup.resumed_timeline, context.step
        source = context.decision.resumed_from if context.setup.checkpoint_interval else None
        return source if source is not None and source[1] == context.step else None

    @on_event(CheckpointUnusable)
    def fetch_failed(self, event: CheckpointUnusable) -> None:
        """Note that a checkpoint cannot be loaded here, and retry unless it is damaged. A replica may provide it."""
        context = self._context
        place = (event.timeline, event.commit)
        failure = UnusableCheckpoint(event.reason[:LONGEST], event.damaged)
        if context.saved.unusable_checkpoints.get(place) != failure:
            context.notify(CheckpointNotLoaded(context.me.name, context.me.stage, event.commit, event.reason))
        context.saved.unusable_checkpoints[place] = failure
        if not self._take_answer(event.commit):
            return
        context.held.restoring = False
        context.timeouts.cancel(("fetch",))
        if not event.damaged:
            self._retry_later()
        context.parameters_changed()

    def _take_answer(self, commit: int) -> bool:
        """Return whether an answer belongs to the newest restore.

        Answers name no timeline, but come in order. If an abandoned load has failed without one, a later answer is
        ignored in its place, and the deadline then replaces the shards.
        """
        for place in self._abandoned:
            if place[1] == commit:
                self._abandoned.remove(place)
                return place == self._restored
        if self._restored is not None and self._restored[1] != commit:
            return False
        self._abandoned.clear()  # those have failed
        return True

    def _retry_later(self) -> None:
        context = self._context
        context.timeouts.after(context.now, ("refetch",), RETRY_FLOORS * context.setup.min_timeout_s, "")

    @on_timer("refetch")
    def retry(self, timer: str, text: str) -> None:
        """Try the store again, unless that would interrupt the transfer from a replica that has the state."""
        context = self._context
        if context.ready or self._source() is None:
            return
        others = {replica.peer_id for replica in context.view.replicas(context.me.stage)} - {context.me.peer_id}
        if others & context.plan.workers & context.peers.reachable:
            self._retry_later()
        else:
            context.parameters_changed()

    @on_event(KeysNotGiven)
    def keys_not_given(self, event: KeysNotGiven) -> None:
        """Ask again, or ask replicas if the run has gone on: trustees may come back, and the checkpoint is whole."""
        context = self._context
        context.held.restoring = False
        context.timeouts.cancel(("fetch",))
        context.parameters_changed()

    @on_event(StateRestored)
    def restored(self, event: StateRestored) -> None:
        """Record the commit that the shards have restored, unless that restore was abandoned."""
        context = self._context
        if self._take_answer(event.commit) and context.held.restoring:
            self._restored = None
            context.held.restoring = False
            context.timeouts.done(context.now, ("load",))
            context.timeouts.cancel(("fetch",))
            context.held.is_fresh = False
            context.held.commit = event.commit
            note_hash(context, event.parameter_hash)
            context.saved.unusable_checkpoints = {
                place: failure for place, failure in context.saved.unusable_checkpoints.items() if failure.damaged
            }
            context.notify(SnapshotRestored(context.me.name, event.commit))
        context.parameters_changed()

    def shards_lost(self) -> None:
        """Forget all that the lost shards were asked to save or restore."""
        self._asked = -1
        self._abandoned.clear()
        self._context.saved.costs.snapshots.abandon()
        self._context.held.is_fresh = True
        self._context.held.restoring = False
        self._context.timeouts.cancel(("fetch",))
