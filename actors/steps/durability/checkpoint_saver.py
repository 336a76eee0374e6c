"""Writing a commit to the checkpoint store: each replica of a stage writes a part, and the manifest comes last.

SavePart ─> PartWritten (to the stage) ─> all parts: FinalizeStage ─> StageComplete (to all)
        ─> all stages: CommitCheckpoint ─> CheckpointAnnounced (to all)

The first reachable replica finalizes the stage, and the first reachable holder of the commit writes the manifest. If it
fails, the next one repeats that, which does no harm. The part of a lost replica is written by another one that still
holds the commit. A checkpoint that is incomplete when the next one is due is abandoned. Receipts are opaque here.

Only participants that can use the store get any of this work: see `store_access.py`. One whose store has failed keeps
trying its part, but others do not wait for it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from actors.run_events.checkpoints import (
    CheckpointAbandoned,
    CheckpointDelayed,
    CheckpointElsewhere,
    CheckpointNotWritten,
    CheckpointSuperseded,
    PartTakenOver,
    StageWithoutStore,
    StoreFailed,
)
from actors.steps.consensus.decision import NO_CHECKPOINT, Decision
from actors.steps.core import effects, events
from actors.steps.core.best_rules import may_become_best
from actors.steps.core.hooks import DecisionChange
from actors.steps.core.named_manifests import HASH_BYTES, known_manifests, note_manifest
from actors.steps.core.part import Part, on_event, on_message, on_timer
from actors.steps.core.round_bounds import is_due
from actors.steps.core.step_state import StepContext
from actors.steps.core.store_access import has_store, without_store, writers
from actors.steps.durability.messages import CheckpointAnnounced, PartWritten, SaveOrdered, StageComplete, Validated
from checkpoint.compat.moved import deprecated

LAST_SAVE_TIMEOUTS = 30.0
"""The run waits for its last checkpoint for at least this many minimum timeouts."""
LAST_SAVE_BYTES_PER_S = 1e6
"""It waits longer for a large stage: a second for so many bytes of its memory, of which 60 % are saved. That
suffices for one replica with an uplink of 5 Mbit/s."""

# A writer with a limit gives about half of it to the store. One that reports fewer bytes/s gets no more time.
UPLINK_FACTOR = 0.8
SLOWEST_WRITER = 62_500

REWRITE_S = 6 * 3600.0
"""A checkpoint that is ordered again takes the parts of earlier attempts, since further copies would fill the disks.
After this time they are written anew, in case one of them is damaged."""
REPEAT_TIMEOUTS = 3.0
"""In a club, progress is reported again after this many minimum timeouts, in case a message was lost."""
MAX_EARLY = 256
MAX_REASON = 400
"""Characters of a reason that is sent to others."""
COLLECTORS = 3
"""In a large mesh, only the first writers of a stage hear of its parts, and complete it."""
MAX_NAMED = 3
"""Replicas that a warning names."""


@dataclass
class CheckpointProgress:
    """One checkpoint, as far as is known here."""

    place: tuple[int, int]
    """Timeline and commit."""
    holders: dict[str, int]
    """Participants that held the commit and have a part to write, in order -> stage."""
    stage: int
    """This participant's stage."""
    asked: set[int] = field(default_factory=set)
    """Parts that this participant's shards write."""
    mine: dict[int, bytes] = field(default_factory=dict)
    """Parts that they have written -> receipt."""
    parts: dict[int, bytes] = field(default_factory=dict)
    """Written parts of this stage -> receipt, regardless of the writer."""
    stages: dict[int, bytes] = field(default_factory=dict)
    """Complete stages -> receipt."""
    unable: set[str] = field(default_factory=set)
    """Holders that have lost the commit."""
    turn: int = 0
    """How often a holder whose turn it was has not acted in time."""
    sealing: bool = False
    committing: bool = False
    told: dict[int, set[str]] = field(default_factory=dict)
    """In a large mesh: part -> those that have been told of it."""
    for_stop: bool = False
    """It is written because the run stops, not because its interval has passed."""
    began: float = 0.0
    is_interrupted: bool = False
    """One of its holders was lost meanwhile, or this participant has not followed it from its beginning."""
    failures: int = 0
    """How many of the parts in `asked` the store has refused since they were last begun."""

    @property
    def writers(self) -> list[str]:
        """The holders of this stage; the n-th of them writes part n."""
        return [peer for peer, stage in self.holders.items() if stage == self.stage]

    @property
    def written(self) -> bool:
        """Whether all parts of this stage are in the store."""
        return len(self.parts) == len(self.writers)


def last_save_s(min_timeout_s: float, stage_bytes: Iterable[int], uplinks: Iterable[float] = ()) -> float:
    """Return how long a run waits for its last checkpoint. `uplinks` are the writers' bytes/s, if they are known."""
    rate = min([LAST_SAVE_BYTES_PER_S, *(UPLINK_FACTOR * max(one, SLOWEST_WRITER) for one in uplinks)])
    return max(LAST_SAVE_TIMEOUTS * min_timeout_s, max(stage_bytes, default=0) / rate)


class CheckpointSaver(Part):
    """The run's checkpoints at one participant, one at a time."""

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._due: CheckpointProgress | None = None
        """The checkpoint of the newest step, whenever this participant's part can only be written later."""
        self._now: CheckpointProgress | None = None
        self._reorder_buffer: deque[tuple[str, PartWritten | StageComplete]] = deque(maxlen=MAX_EARLY)
        """Messages about a checkpoint that has not begun here."""
        self._announced: dict[str, tuple[int, int]] = {}
        """Peer -> the newest checkpoint that was looked for in the store because of it."""
        self._claimed: dict[str, tuple[int, int, bytes]] = {}
        """Peer -> that checkpoint with the hash that it has named, if the run is sealed."""
        self._failed_at: dict[str, int] = {}
        """Peer -> the newest commit that its store has not taken."""
        self._assigned = NO_CHECKPOINT
        """The newest checkpoint whose writers are chosen."""
        self._watched: CheckpointProgress | None = None
        """The newest checkpoint of which this participant writes no part."""
        self._order_at = -math.inf
        """When this member, as the leader, may order a checkpoint again."""
        self._warned: set[int] = set()
        """Stages of which the user knows that no replica has a store."""
        self._written: dict[tuple[int, int], tuple[effects.SavePart, float, bytes]] = {}
        """For each stage and part, the last one that was written here, with its time and its receipt."""
        self._writing: dict[tuple[int, int, int], effects.SavePart] = {}
        """What the shards of a hosted run are writing, by timeline, commit and part. A new order waits for that."""
        self._lists_again = False
        """Whether the store may have been listed before this process knew of the newest commit."""

    # Beginning and ending

    def decided(self, change: DecisionChange) -> None:
        """A checkpoint may be due. The decision determines the writers, regardless of later changes."""
        saved = self._context.saved
        doubts = self._context.view.tolerated
        places = (saved.newest_checkpoint, NO_CHECKPOINT if doubts else change.decision.newest_checkpoint)
        saved.newest_checkpoint = max(filter(self._context.may_exist, places), default=NO_CHECKPOINT)
        if change.rolled_back:  # its commits come again, and members must agree on whose turn it is
            self._failed_at.clear()
        if change.rolled_back or change.stage_changed:
            self._writing.clear()
            self.forget()
        if self._due is not None and not self._context.may_exist(self._due.place):
            self._due = None
        if change.next_step:
            self._plan(change.decision)
            if self._lists_again:
                self._lists_again = False
                self._context.out.append(effects.ListCheckpoints())
        if change.decision.members != change.before.members:
            self.stores_changed()

    def shards_built(self) -> None:
        """A checkpoint that was written before a night may be in no decision, and all have forgotten it."""
        if self._context.setup.members_return and self._context.setup.checkpoint_interval:
            self._lists_again = True
            self._context.out.append(effects.ListCheckpoints())

    def shards_ready(self, event: events.ShardsReady) -> None:
        """Deprecated: see `shards_built`."""
        deprecated("CheckpointSaver.shards_ready")
        self.shards_built()

    def peer_forgotten(self, peer: str) -> None:
        """It writes no checkpoints any more."""
        self._announced.pop(peer, None)
        self._claimed.pop(peer, None)
        self._failed_at.pop(peer, None)

    def stores_changed(self) -> None:
        """Warn as soon as a stage has no replica with a store, and take over the parts of those without one."""
        context = self._context
        if context.setup.checkpoint_interval and (context.paxos.is_voter or not context.is_large):  # who knows all
            stages = {member.peer_id: member.stage for member in context.view.members}
            warned = self._warned
            self._warned = set(without_store(context, stages))
            if self._warned - warned:
                context.notify(StageWithoutStore(self._why_impossible(stages)))
        self.peers_changed()

    def _why_impossible(self, holders: Mapping[str, int]) -> str:
        """Return why these participants cannot write a checkpoint, and the remedy; empty if they can."""
        unsaved = without_store(self._context, holders)
        if not unsaved:
            return ""
        peers = [peer for replicas in unsaved.values() for peer in replicas]
        names = self._context.names(peers[:MAX_NAMED]) + (" and others" if len(peers) > MAX_NAMED else "")
        return (
            f"stage {', '.join(map(str, unsaved))} is held only by participants without checkpoint.url ({names}). "
            "Add a machine that reaches the store: `tessera join TICKET checkpoint.url=URL`"
        )

    def _plan(self, decision: Decision) -> None:
        context = self._context
        setup = self._context.setup
        commit = decision.step
        record = decision.record
        length = len(record.local_steps.losses) if record is not None and record.local_steps is not None else 1
        due = setup.checkpoint_interval > 0 and record is not None and commit > setup.first_commit
        # A leader that knew of no store has let its round pass the commit that was due.
        is_needed = commit == context.last_step or may_become_best(context)
        due = due and (is_due(setup.checkpoint_interval, commit - length + 1, length) or is_needed)
        self._due = None
        if due and (is_needed or not self._is_being_copied):
            self._assign(writers(context, decision.holders))

    @property
    def _is_being_copied(self) -> bool:
        """Whether a checkpoint only waits for its keepers. On a slow link, each next one would never get further."""
        context = self._context
        now = self._now
        if now is None or not context.setup.checkpoint.keepers or now.place <= context.saved.failed_checkpoint:
            return False
        return len(now.stages) == context.setup.stages and context.now - now.began < self._copy_s

    @property
    def _copy_s(self) -> float:
        return last_save_s(self._context.setup.min_timeout_s, self._context.setup.stage_bytes)

    def _assign(self, holders: dict[str, int], *, for_stop: bool = False) -> None:
        """These participants write the checkpoint of the step under way, unless that is impossible."""
        context = self._context
        place = self._place(self._context.step)
        self._assigned = place
        if why := self._why_impossible(holders):
            context.saved.failed_checkpoint = max(context.saved.failed_checkpoint, place)
            context.notify(CheckpointNotWritten(context.step, why))
        else:
            self._due = CheckpointProgress(place, holders, holders.get(context.me.peer_id, -1), for_stop=for_stop)

    def save_now(self) -> None:
        """Write a checkpoint of the newest commit, unless one was due anyway. All members must know the same view."""
        context = self._context
        place = self._place(self._context.step)
        if not context.setup.checkpoint_interval or place == self._assigned or place <= context.saved.newest_checkpoint:
            self._advance()  # a stop does not wait for the last validation
            return
        self._assign(writers(context, (member.peer_id for member in context.view.members)), for_stop=True)
        self._begin()

    def order(self, holders: Iterable[str]) -> bool:
        """As the leader, order a checkpoint of the newest commit unless one is under way. Return whether it exists."""
        context = self._context
        place = self._place(self._context.step)
        now = next((one for one in (self._now, self._watched) if one is not None and one.place == place), None)
        if place <= context.saved.newest_checkpoint:
            return True
        is_begun = place == self._assigned and place > context.saved.failed_checkpoint
        is_stuck = now is None or now.is_interrupted or context.now - now.began > self._copy_s
        if now is not None:  # a leader that has restarted was not told of the holders that were lost before
            is_stuck |= not now.holders.keys() <= context.peers.reachable
        if context.now >= self._order_at and (not is_begun or (is_stuck and self._due is None)):
            self._order_at = context.now + context.setup.min_timeout_s
            context.send_members(SaveOrdered(context.decision.slot, tuple(sorted(holders))))
        return False

    def order_if_interrupted(self, holders: Iterable[str]) -> None:
        """As the leader of a stop, order the last checkpoint again if one of its writers has been lost.

        Its parts may be only on that writer's disk, and the manifest would wait in vain for their copies.
        """
        context = self._context
        place = self._place(context.step)
        begun = [one for one in (self._now, self._watched) if one is not None and one.place == place]
        if context.setup.checkpoint.keepers and any(one.holders.keys() - context.peers.reachable for one in begun):
            self.order(holders)

    @on_message(SaveOrdered)
    def ordered(self, peer: str, message: SaveOrdered) -> None:
        """Begin the checkpoint anew, since a member that has restarted knows nothing of an earlier attempt."""
        context = self._context
        is_leaders = (peer, message.slot) == (context.leader.peer_id, context.decision.slot)
        if not (context.setup.orders_checkpoints and is_leaders):
            context.ignore("an order for a checkpoint that is not the leader's")
        elif context.setup.checkpoint_interval:
            self.forget()
            context.out.append(effects.ListCheckpoints())  # it may be complete, and its announcement lost
            self._failed_at.clear()
            context.saved.failed_checkpoint = NO_CHECKPOINT
            self._assign(writers(context, message.holders), for_stop=True)
            self._begin()

    def _begin(self) -> None:
        context = self._context
        if context.ready:
            self.parameters_ready()
        else:
            self.slot_begun()
        context.everyone.checkpoints_changed()

    def slot_begun(self) -> None:
        """If a due commit will not be in the shards, others write this participant's part."""
        context = self._context
        if self._due is not None and context.held.applying is None and not context.ready:
            self._due.is_interrupted = True  # it was away, and may have missed that the checkpoint has failed
            self.shards_lost()

    def _place(self, commit: int) -> tuple[int, int]:
        return self._context.timeline_of(commit), commit

    def parameters_ready(self) -> None:
        """Write this participant's part, if a checkpoint of this commit is due."""
        context = self._context
        due = self._due
        if due is None or due.place[1] != context.held.commit:
            return
        self._due = None
        if due.place <= context.saved.newest_checkpoint:
            return
        if due.stage != context.me.stage:
            self._watched = due
            due.began = context.now
            return
        if due is not self._now:
            self._give_up(due)
            self._now = due
            due.began = context.now
            self._await("parts")
            self._repeat_later()
        self._write(due, due.writers.index(context.me.peer_id))
        self._take_over()
        early = self._reorder_buffer
        self._reorder_buffer = deque(maxlen=MAX_EARLY)
        for peer, message in early:
            self.receive(peer, message)

    def _await(self, what: str) -> None:
        """Wait for the parts of this stage, and then for the other stages."""
        context = self._context
        text = f"not all {what} of the checkpoint of commit {context.step} are there (stage {context.me.stage})"
        context.timeouts.start(context.now, ("save",), what, text)

    def _repeat_later(self) -> None:
        setup = self._context.setup
        if setup.orders_checkpoints and not self._context.is_large:
            self._context.timeouts.after(self._context.now, ("repeat",), REPEAT_TIMEOUTS * setup.min_timeout_s, "")

    @on_timer("repeat")
    def repeat(self, timer: str, text: str) -> None:
        """The checkpoint is still under way, and a club's training does not end without its last one."""
        if self._now is not None:
            self._report_progress(self._now)
            self._repeat_later()

    @on_timer("save")
    def overdue(self, timer: str, text: str) -> None:
        """A holder does not act in time: another one acts, too."""
        now = self._now
        if now is None:
            return
        if self._is_being_copied or (now.written and self._awaits_validation(now)):
            self._await("stages")
            return
        if self._context.is_large and self._context.me.peer_id not in self._collectors(now.writers):
            self._await("parts")
            return
        self._context.notify(CheckpointDelayed(now.place[1], text))
        if not now.written:
            self._write_again(now)
            self._take_over(late=True)
            self._await("parts")
            return
        now.turn += 1
        now.sealing = now.committing = False
        self._await("stages")
        self._advance()

    def shards_lost(self) -> None:
        """The shards are gone with the commit: tell the other holders. If it returns, write the part then."""
        context = self._context
        lost = self._due or self._now
        me = self._context.me.peer_id
        self._writing.clear()
        if self._now is not None:
            self._now.asked = set(self._now.mine)
            self._now.failures = 0
            self._now.sealing = self._now.committing = False
        if lost is None or me not in lost.holders or lost.writers.index(me) in lost.mine:
            return
        self._due = lost
        word = PartWritten(*lost.place, lost.stage, lost.writers.index(me), b"")
        for peer in self._first_of(lost) if context.is_large else lost.holders:
            if peer in context.peers.reachable and peer != me:
                context.send(peer, word)

    def _first_of(self, progress: CheckpointProgress) -> list[str]:
        """Return the holders that may complete this stage, or the checkpoint, also after a few more have failed."""
        return sorted({*progress.writers[: 2 * COLLECTORS], *list(progress.holders)[: 2 * COLLECTORS]})

    def _give_up(self, newer: CheckpointProgress) -> None:
        """Abandon an incomplete checkpoint."""
        if self._now is not None and newer.for_stop:
            self._context.notify(CheckpointSuperseded(self._now.place[1]))
        elif self._now is not None:
            missing = tuple(stage for stage in range(self._context.setup.stages) if stage not in self._now.stages)
            self._context.notify(CheckpointAbandoned(self._now.place[1], missing))
        self.forget()

    def forget(self) -> None:
        """Forget the checkpoint under way."""
        self._now = None
        self._context.timeouts.cancel(("save",))
        self._context.timeouts.cancel(("repeat",))

    # Writing

    def _write(self, now: CheckpointProgress, part: int) -> None:
        now.asked.add(part)
        context = self._context
        effect = effects.SavePart(*now.place, part, len(now.writers))
        earlier, written_at, receipt = self._written.get((now.stage, part), (None, 0.0, b""))
        if earlier == effect and context.now < written_at + REWRITE_S:
            now.mine[part] = receipt
            self._report_part(now, part)
        elif (*now.place, part) not in self._writing:
            context.out.append(effect)
            if context.setup.orders_checkpoints:
                self._writing[*now.place, part] = effect

    def _write_again(self, now: CheckpointProgress) -> None:
        """Repeat the parts that were left to others after a failure, since their stores may have failed, too."""
        context = self._context
        unwritten = now.asked - now.mine.keys()
        holds = context.held.commit == now.place[1] and context.held.applying is None
        if holds and now.failures >= len(unwritten) and now.place > context.saved.failed_checkpoint:
            for part in sorted(unwritten - now.parts.keys()):
                now.failures -= 1
                self._write(now, part)

    def _take_over(self, *, late: bool = False) -> None:
        """The first other holder writes the parts of holders that are gone or late."""
        context = self._context
        now = self._now
        if now is None or context.held.commit != now.place[1] or context.held.applying is not None:
            return
        here = self._able(now.writers)
        for part, peer in enumerate(now.writers):
            missing = part not in now.parts and part not in now.asked
            others = [one for one in here if one != peer]
            if missing and (late or peer not in here) and others[:1] == [context.me.peer_id]:
                if has_store(context, peer) and not self._is_failing(now, peer):
                    context.notify(PartTakenOver(now.place[1], context.me.name, context.name(peer), peer in here))
                self._write(now, part)

    def _able(self, peers: Iterable[str]) -> list[str]:
        """Return the holders that can be reached, serve the same stage, have a store, and have not lost the commit.

        Those whose store has failed count only if there are no others.
        """
        context = self._context
        now = self._now
        if now is None:
            return []
        members = (context.view.member(peer) for peer in peers if peer in context.peers.reachable)
        serving = {member.peer_id: member.stage for member in members if member is not None}
        lost = {*context.peers.gone, *now.unable}
        here = [peer for peer, stage in serving.items() if peer not in lost and stage == now.holders[peer]]
        able = [peer for peer in here if has_store(context, peer)]
        return [peer for peer in able if not self._is_failing(now, peer)] or able

    def _is_failing(self, now: CheckpointProgress, peer: str) -> bool:
        """Whether a peer's store has failed at this checkpoint, or at one of the two before: attempts take time."""
        since = now.place[1] - 2 * self._context.setup.checkpoint_interval
        return peer in self._failed_at and self._failed_at[peer] >= since

    def _collectors(self, peers: Iterable[str]) -> list[str]:
        return self._able(peers)[: COLLECTORS if self._context.is_large else None]

    def _is_our_turn(self, peers: Iterable[str]) -> bool:
        """Whether it is this participant's turn: it is the first able holder, or those before it did not act."""
        able = self._collectors(peers)
        now = self._now
        return bool(able) and now is not None and able[now.turn % len(able)] == self._context.me.peer_id

    def _advance(self) -> None:
        """Finalize the stage, or write the manifest, if it is this participant's turn."""
        context = self._context
        now = self._now
        if now is None:
            return
        if now.written and now.stage not in now.stages:
            if not now.sealing and self._is_our_turn(now.writers):
                now.sealing = True
                context.out.append(effects.FinalizeStage(*now.place, _in_order(now.parts)))
        elif self._awaits_validation(now):
            return
        elif len(now.stages) == context.setup.stages and not now.committing and self._is_our_turn(now.holders):
            now.committing = True
            context.out.append(effects.CommitCheckpoint(*now.place, _in_order(now.stages)))

    def _awaits_validation(self, now: CheckpointProgress) -> bool:
        """Whether a manifest waits for the leader. The last one must say itself whether its checkpoint is the best."""
        context = self._context
        is_last = context.setup.train.tracks_best and now.place[1] == context.last_step
        return is_last and context.saved.validated[0] != context.step_id and not context.peers.stopping

    @on_message(Validated)
    def validated(self, peer: str, message: Validated) -> None:
        """Remember the loss for the manifest."""
        context = self._context
        if (peer, message.step_id) != (context.leader.peer_id, context.step_id):
            context.ignore("a validation loss that is not the leader's, or of another step")
            return
        context.saved.validated = message.step_id, message.loss
        self._advance()

    # What is done here

    @on_event(events.PartSaved)
    def part_saved(self, event: events.PartSaved) -> None:
        """The shards have written a part."""
        context = self._context
        now = self._now
        if effect := self._writing.pop((event.timeline, event.commit, event.part), None):
            self._written[context.me.stage, event.part] = effect, context.now, event.receipt
        if now is None or (event.timeline, event.commit) != now.place:
            return
        if effect is None or effect.parts == len(now.writers):
            now.mine[event.part] = event.receipt
            self._report_part(now, event.part)
        elif event.part in now.asked and context.held.commit == event.commit and context.held.applying is None:
            self._write(now, event.part)  # a later order has divided the stage among other writers

    def _report_part(self, now: CheckpointProgress, part: int) -> None:
        receivers = now.writers
        if self._context.is_large:  # envelopes are repeated until they arrive
            collectors = {*self._collectors(now.writers), self._context.me.peer_id}
            receivers = sorted(collectors - now.told.get(part, set()))
            now.told[part] = collectors
        for peer in receivers:
            if peer in self._context.peers.reachable:
                self._context.send(peer, PartWritten(*now.place, now.stage, part, now.mine[part]))

    @on_event(events.StageFinalized)
    def stage_sealed(self, event: events.StageFinalized) -> None:
        """This stage is complete in the store."""
        if self._now is not None and (event.timeline, event.commit) == self._now.place:
            self._now.sealing = False
            self._context.send_members(StageComplete(*self._now.place, self._now.stage, event.receipt))

    @on_event(events.CheckpointCommitted)
    def committed(self, event: events.CheckpointCommitted) -> None:
        """The manifest is in the store."""
        self._context.send_members(CheckpointAnnounced(event.timeline, event.commit, manifest=event.manifest))

    @on_event(events.SaveFailed)
    def failed(self, event: events.SaveFailed) -> None:
        """The store or a disk does not accept it. Another holder tries, if there is one; else the checkpoint fails."""
        context = self._context
        now = self._now
        place = (event.timeline, event.commit)
        me = context.me.peer_id
        alone = True
        self._failed_at[me] = event.commit
        self._writing = {key: one for key, one in self._writing.items() if key[:2] != place}
        if now is not None and place == now.place:
            now.sealing = now.committing = False
            now.failures += 1
            others = self._able(now.holders if now.stage in now.stages else now.writers)
            alone = any(not self._is_failing(now, peer) for peer in others)
        replaced = place <= context.saved.newest_checkpoint or (alone and now is not None and place == now.place)
        if replaced:
            context.notify(StoreFailed(context.me.name, event.reason))
        else:
            context.notify(CheckpointNotWritten(event.commit, event.reason))
        context.send_members(CheckpointAnnounced(*place, event.reason[:MAX_REASON], alone))

    # What others report

    @on_message(PartWritten, StageComplete, CheckpointAnnounced)
    def receive(self, peer: str, message: PartWritten | StageComplete | CheckpointAnnounced) -> None:
        """Another participant reports progress."""
        if isinstance(message, CheckpointAnnounced):
            self._stored(peer, message)
            return
        now = self._now
        place = (message.timeline, message.commit)
        if now is None or place != now.place:
            if place > max(now.place if now is not None else (-1, -1), self._context.saved.newest_checkpoint):
                self._reorder_buffer.append((peer, message))
            self._context.ignore("progress of another checkpoint")
        elif isinstance(message, PartWritten):
            self._saved(now, peer, message)
        elif 0 <= message.stage < self._context.setup.stages:
            now.stages[message.stage] = message.receipt
        self._advance()

    def _saved(self, now: CheckpointProgress, peer: str, message: PartWritten) -> None:
        """A replica of this stage has written a part, or a holder has lost the commit."""
        if not message.receipt:
            now.unable.add(peer)
            self._take_over()
        elif message.stage == now.stage and 0 <= message.part < len(now.writers) and message.part not in now.parts:
            now.parts[message.part] = message.receipt
            now.unable.discard(peer)
            if self._failed_at.get(peer, math.inf) < message.commit:  # its store works again, so it can help others
                del self._failed_at[peer]
                self._take_over()
            if now.written:
                self._context.timeouts.done(self._context.now, ("save",))
                self._await("stages")

    def _stored(self, peer: str, message: CheckpointAnnounced) -> None:
        """A checkpoint exists, or a participant cannot write its part. If voters may lie, the store is asked."""
        context = self._context
        place = (message.timeline, message.commit)
        if message.failure and context.may_exist(place):
            self._failed_at[peer] = message.commit
            if message.alone or self._doubts_failure(peer, message.commit):
                self._take_over()
                self._advance()
                return
        if not context.may_exist(place) or place <= context.saved.newest_checkpoint:
            context.ignore("an impossible or known checkpoint")
            return
        if context.setup.checkpoint.is_sealed and not message.failure and len(message.manifest) != HASH_BYTES:
            context.ignore("a sealed checkpoint without the hash of its manifest")
            return
        if not message.failure and not context.setup.checkpoint_interval:
            context.notify(CheckpointElsewhere(message.commit))
            if has_store(context, peer):
                context.saved.announced = max(context.saved.announced, place)
        if message.failure:
            context.saved.failed_checkpoint = max(context.saved.failed_checkpoint, place)
        elif context.view.tolerated and peer != context.me.peer_id:
            if place > self._announced.get(peer, NO_CHECKPOINT):
                self._announced[peer] = place
                self._claimed[peer] = (*place, message.manifest)
                if context.setup.checkpoint_interval:
                    context.out.append(effects.ListCheckpoints())
        else:
            context.saved.newest_checkpoint = place
            note_manifest(context, place, message.manifest)
            if self._now is not None and place >= self._now.place:
                self.forget()
        context.everyone.checkpoints_changed()

    def _doubts_failure(self, peer: str, commit: int) -> bool:
        """If voters may lie, a checkpoint has failed only when all writers of a stage say so."""
        context = self._context
        if not context.view.tolerated or peer == context.me.peer_id:
            return False
        here = writers(context, (one.peer_id for one in context.view.members if one.peer_id in context.peers.reachable))
        stage = [one for one in here if here[one] == here.get(peer) and has_store(context, one)]
        return peer not in stage or any(self._failed_at.get(one, -1) < commit for one in stage)

    @on_event(events.CheckpointsListed)
    def listed(self, event: events.CheckpointsListed) -> None:
        """Take the checkpoints in the store, without those of abandoned timelines and earlier runs.

        A sealed one counts only with the manifest that a decision or a member has named.
        """
        context = self._context
        found = event.found
        if context.setup.checkpoint.is_sealed:
            is_own = context.setup.checkpoint.keepers and not context.view.tolerated  # only members add to it
            claimed = set(event.manifests if is_own else self._claimed.values())
            for timeline, commit, manifest in sorted(set(event.manifests) & claimed):
                note_manifest(context, (timeline, commit), manifest)
            if is_own:  # decisions name only the last few, of which none may be whole
                oldest = min(context.saved.manifests, default=NO_CHECKPOINT)
                context.saved.older_manifests = {one[:2]: one[2] for one in event.manifests if one[:2] < oldest}
            found = tuple(place for place, one in known_manifests(context).items() if (*place, one) in event.manifests)
        context.saved.listed_at = context.now
        context.saved.listed_checkpoints = tuple(place for place in found if context.may_exist(place))
        context.saved.newest_checkpoint = max([context.saved.newest_checkpoint, *context.saved.listed_checkpoints])
        if self._now is not None and self._now.place <= context.saved.newest_checkpoint:
            self.forget()
        context.everyone.checkpoints_changed()

    @property
    def settled(self) -> bool:
        """Whether the checkpoint that is due exists, or has failed."""
        return self.is_settled(self._context.step)

    def is_settled(self, commit: int) -> bool:
        """Whether a commit's checkpoint exists, or has failed. Without a store, others' word is taken for it."""
        context = self._context
        place = self._place(commit)
        if place <= max(context.saved.newest_checkpoint, context.saved.failed_checkpoint):
            return True
        if context.setup.checkpoint_interval:
            return False
        announced = any(place <= said for peer, said in self._announced.items() if has_store(context, peer))
        holders = writers(context, context.decision.holders)
        return announced or not holders or bool(without_store(context, holders))

    def peer_up(self, peer: str) -> None:
        """It may have missed the newest checkpoint, and progress of the one under way."""
        context = self._context
        newest = self._context.saved.newest_checkpoint
        if newest[1] >= 0:
            context.greet(peer, CheckpointAnnounced(*newest, manifest=known_manifests(context).get(newest, b"")))
        self.peers_changed()

    def peer_lost(self, peer: str) -> None:
        """Other holders of the commit write its parts."""
        for progress in filter(None, (self._now, self._watched)):
            progress.is_interrupted |= peer in progress.holders
        self.peers_changed()

    def peers_changed(self) -> None:
        """A participant came, left or moved: take over its parts, and repeat what it may have missed."""
        now = self._now
        if now is None:
            return
        self._report_progress(now)
        self._take_over()
        self._advance()

    def _report_progress(self, now: CheckpointProgress) -> None:
        for part in sorted(now.mine):
            self._report_part(now, part)
        if (mine := now.stages.get(now.stage)) is not None and self._is_our_turn(now.writers):
            self._context.send_members(StageComplete(*now.place, now.stage, mine))


def _in_order(receipts: dict[int, bytes]) -> tuple[bytes, ...]:
    return tuple(receipts[number] for number in sorted(receipts))
