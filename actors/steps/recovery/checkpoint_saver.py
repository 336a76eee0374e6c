"""Writing a commit to the checkpoint store: each replica of a stage writes a part, and the manifest comes last.

SavePart ─> PartWritten (to the stage) ─> all parts: FinalizeStage ─> StageComplete (to all)
        ─> all stages: CommitCheckpoint ─> CheckpointAnnounced (to all)

The first reachable replica finalizes the stage, and the first reachable holder of the commit writes the manifest. If it
fails, the next one repeats that, which does no harm. The part of a lost replica is written by another one that still
holds the commit. Once none does, the next commit gets a checkpoint instead. Receipts are opaque here.

A checkpoint that is being written is finished, and those that are due meanwhile are skipped. One that the run waits
for, such as its last one, is not: each writer begins its part of that when it has written the earlier one.

Only participants that can use the store get any of this work: see `has_store`. One whose store has failed keeps
trying its part, but others do not wait for it.

A checkpoint's *place* is its (timeline, commit). Its *holders* are the members that had the commit when it became due.
A `save` is the `CheckpointProgress` of one checkpoint.

This file begins and ends a checkpoint. `checkpoint_schedule.py` says when one is due, `known_checkpoints.py` which
ones exist, and `checkpoint_writers.py` who writes which part.

Normally all members share one store, and a decision makes a checkpoint due. These situations differ:

- The store is on the nodes' own disks (`checkpoint.is_on_nodes`), and `checkpoint.keepers` hold copies of it. A lost
  writer then takes its part along, so the leader orders the checkpoint anew with `SaveOrdered`.
- A club's members have a store each, and come back. The leader orders an awaited checkpoint until it exists.
- If a driver supervises the run (`setup.is_supervised`), a checkpoint that has lost a writer is made up for at the next
  commit, as it is on the nodes' disks.
- If voters may lie (`view.tolerated`), no peer's word counts that a checkpoint exists, and the store is listed instead.

A `save` is `_due` until the shards hold its commit. It then becomes `_now` if this participant writes a part, and
`_watched` if not. When the next one begins, an unfinished `_now` moves to `_earlier`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable

from actors.run_events.checkpoints import (
    CheckpointDelayed,
    CheckpointNotWritten,
    StageWithoutStore,
    StoreFailed,
)
from actors.steps.consensus.decision import NO_CHECKPOINT
from actors.steps.recovery.checkpoint_messages import (
    CheckpointAnnounced,
    PartWritten,
    SaveOrdered,
    SaveOwed,
    StageComplete,
    StillSaving,
    Validated,
)
from actors.steps.recovery.checkpoint_progress import CheckpointProgress
from actors.steps.recovery.checkpoint_schedule import CheckpointSchedule
from actors.steps.recovery.checkpoint_writers import CheckpointWriters
from actors.steps.recovery.deadlines import SAVES_AT_END, last_save_s
from actors.steps.recovery.known_checkpoints import KnownCheckpoints
from actors.steps.recovery.part_writing import PartWriting
from actors.steps.shared import effects, events
from actors.steps.shared.checkpoint_rules import without_store, writers
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.named_manifests import known_manifests
from actors.steps.shared.part import Part, on_event, on_message, on_timer
from actors.steps.shared.step_state import StepContext

REPEAT_TIMEOUTS = 3.0
"""In a club, progress is reported again after this many minimum timeouts, in case a message was lost."""
UPLOAD_BYTES_PER_S = 1e7
"""The upload speed that is assumed. No writer is late before it could have sent the largest stage's memory at it."""
UPLOAD_PATIENCE = 3.0
"""A writer that is still writing its own part suspects nobody for this many times the wait for a last checkpoint."""
MAX_EARLY = 256
"""The most messages that are kept about checkpoints that have not begun here."""
MAX_UNFINISHED = 4
"""The most earlier checkpoints that can still be completed."""
MAX_REASON = 400
"""The most characters of a failure's reason that are sent to others."""


class CheckpointSaver(Part):
    """Writes this participant's share of the run's checkpoints, one checkpoint at a time.

    A decision that makes a checkpoint due also fixes its writers, so all members agree on them without a message. The
    part is written as soon as the shards hold that commit. `RunStop` calls `save_now` for a last checkpoint. The leader
    asks `settled` before the run ends, and may `order` another attempt.

    A checkpoint exists only once its manifest is written, which needs the receipts of all stages. A store that fails
    raises nothing here: another holder tries, or the checkpoint counts as failed and the user is told.
    """

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._writers = CheckpointWriters(context)
        self._parts = PartWriting(context, self._writers)
        self._known = KnownCheckpoints(context)
        self._schedule = CheckpointSchedule(context)
        self._due: CheckpointProgress | None = None
        """The checkpoint of the newest step, while this participant waits for its shards to hold that commit."""
        self._now: CheckpointProgress | None = None
        """The checkpoint that this participant is writing."""
        self._earlier: deque[CheckpointProgress] = deque(maxlen=MAX_UNFINISHED)
        """Checkpoints before `_now` that are completed if their parts arrive. Nobody takes over work for them."""
        self._follows_another = NO_CHECKPOINT
        """The newest checkpoint that has begun before the one before it was complete."""
        self._reorder_buffer: deque[tuple[str, PartWritten | StageComplete]] = deque(maxlen=MAX_EARLY)
        """Messages about a checkpoint that has not begun here."""
        self._watched: CheckpointProgress | None = None
        """The newest checkpoint of which this participant writes no part."""
        self._broken = NO_CHECKPOINT
        """The newest checkpoint that has lost a writer."""
        self._order_at = -math.inf
        """When this member, as the leader, may order a checkpoint again."""
        self._warned: set[int] = set()
        """The stages for which the user has been warned that no replica can reach the store."""
        self._lists_again = False
        """Whether the store may have been listed before this process knew of the newest commit."""

    # Beginning and ending

    def decided(self, change: DecisionChange) -> None:
        """Make a checkpoint due if the new commit gets one. The decision fixes the writers, whatever changes later."""
        saved = self._context.saved
        voters_may_lie = self._context.view.tolerated
        # A leader that may lie could name a checkpoint that does not exist.
        places = (saved.newest_checkpoint, NO_CHECKPOINT if voters_may_lie else change.decision.newest_checkpoint)
        saved.newest_checkpoint = max(filter(self._context.may_exist, places), default=NO_CHECKPOINT)
        self._note_lost_writers()
        if change.rolled_back:  # its commits come again, and members must agree on whose turn it is
            self._writers.failed_at.clear()
            saved.costs.checkpoints.abandon()
        if change.rolled_back or change.stage_changed:
            self._parts.abandon_all()
            self._earlier.clear()
            self.forget()
        if self._due is not None and not self._context.may_exist(self._due.place):
            self._due = None
        if change.next_step:
            self._due = None
            self._parts.skip_waiting(self._now)
            if self._schedule.begins(change.decision):
                self._assign(writers(self._context, change.decision.holders))
            if self._lists_again:
                self._lists_again = False
                self._context.out.append(effects.ListCheckpoints())
        if change.decision.members != change.before.members:
            self.stores_changed()

    def shards_built(self) -> None:
        """In a club, list the store's checkpoints once the shards are built.

        All members may have been off since a checkpoint that no decision names.
        """
        if self._context.absence.insists_on_checkpoints:
            self._lists_again = True
            self._context.out.append(effects.ListCheckpoints())

    def peer_forgotten(self, peer: str) -> None:
        """Forget what is known of a peer's checkpoints and failures."""
        self._known.forget_peer(peer)
        self._writers.failed_at.pop(peer, None)

    def stores_changed(self) -> None:
        """Warn as soon as a stage has no replica with a store, and take over the parts of those without one."""
        context = self._context
        if context.setup.checkpoint_interval and (context.paxos.is_voter or context.mesh.rules.tells_all_of_stores):
            stages = {member.peer_id: member.stage for member in context.view.members}
            warned = self._warned
            self._warned = set(without_store(context, stages))
            if self._warned - warned:
                context.notify(StageWithoutStore(self._writers.why_impossible(stages)))
        self.peers_changed()

    def commit_prepared(self, length: int) -> None:
        """Let the leader know if this participant still works on a checkpoint, or misses one."""
        places = self._parts.under_way
        save = self._now
        if save is not None and (save.sealing or save.committing) and not self._is_over(save):
            places.add(save.place)
        self._note_lost_writers()
        saved = self._context.saved
        is_owed = self._broken == saved.assigned > saved.newest_checkpoint
        self._schedule.report(max(places)[1] if places else None, length, is_owed=is_owed)

    def _note_lost_writers(self) -> None:
        """Mark a checkpoint that has lost a writer as broken, so that the next commit gets one instead.

        This applies only on a Ray cluster or with the store on the nodes' disks. A club's writers come back, and a liar
        could make a run save at every step.
        """
        context = self._context
        if context.view.tolerated or not (context.setup.is_supervised or context.setup.checkpoint.is_on_nodes):
            return
        for save in filter(None, (self._now, self._watched)):
            if save.place <= max(self._broken, context.saved.newest_checkpoint):
                continue
            stages = {member.peer_id: member.stage for member in context.view.members}
            if save.is_interrupted or save.unable or not save.holders.items() <= stages.items():
                self._broken = save.place

    @on_message(SaveOwed)
    def owed(self, peer: str, message: SaveOwed) -> None:
        """Note that the next commit gets a checkpoint, whatever the interval."""
        if self._context.view.tolerated:
            self._context.ignore("a request for a further checkpoint, from one who may lie")
        else:
            self._schedule.receive_owed(peer, message)

    @on_message(StillSaving)
    def still_saving(self, peer: str, message: StillSaving) -> None:
        """Note that a peer is still writing a checkpoint, so that the next one may have to be skipped."""
        self._schedule.receive(peer, message)

    def _is_over(self, save: CheckpointProgress) -> bool:
        """Whether a checkpoint exists or cannot be completed. A lost node does not bring its part back."""
        saved = self._context.saved
        is_lost = save.is_interrupted and self._context.setup.checkpoint.is_on_nodes
        return is_lost or save.place <= max(saved.newest_checkpoint, saved.failed_checkpoint)

    def limit_s(self, uplinks: Iterable[float] = ()) -> float:
        """Return how long the run waits for the checkpoint of the newest commit; see `last_save_s`."""
        context = self._context
        is_second = self._follows_another == self._place(context.step) or self._schedule.earlier_save() is not None
        seconds = last_save_s(context.setup.min_timeout_s, context.setup.stage_bytes, uplinks)
        return SAVES_AT_END * seconds if is_second else seconds

    @property
    def _is_being_copied(self) -> bool:
        """Whether a checkpoint only waits for its copies on other nodes' disks, and has not waited too long."""
        context = self._context
        save = self._now
        if save is None or not context.setup.checkpoint.keepers or self._is_over(save):
            return False
        return len(save.stages) == context.setup.stages and context.now - save.began < self._copy_s

    @property
    def _copy_s(self) -> float:
        return last_save_s(self._context.setup.min_timeout_s, self._context.setup.stage_bytes)

    def _assign(self, holders: dict[str, int]) -> None:
        """Make the current step's checkpoint due, with these writers (peer id -> stage), or report why it cannot be."""
        context = self._context
        place = self._place(self._context.step)
        context.saved.assigned = place
        context.saved.costs.checkpoints.begin(context.now)
        begun = filter(None, (self._now, self._watched))
        if any(save.place < place and not self._is_over(save) for save in begun):
            self._follows_another = place
        if why := self._writers.why_impossible(holders):
            context.saved.failed_checkpoint = max(context.saved.failed_checkpoint, place)
            context.saved.costs.checkpoints.end(context.now)
            context.notify(CheckpointNotWritten(context.step, why))
        else:
            self._due = CheckpointProgress(place, holders, holders.get(context.me.peer_id, -1))
            # An open run's stage that trusted members keep (`layout.holders`) is saved without the inner optimizer's
            # moments.
            is_held = context.custody.spares_disks and context.setup.layout.holders_of(context.me.stage)
            self._due.moments = not is_held

    def save_now(self) -> None:
        """Write a checkpoint of the newest commit, unless one was due anyway. All members must know the same view."""
        context = self._context
        place = self._place(self._context.step)
        is_due = place == context.saved.assigned or place <= context.saved.newest_checkpoint
        if is_due or not context.setup.checkpoint_interval:
            self._advance(self._now)  # a stop does not wait for the last validation
            return
        self._assign(writers(context, (member.peer_id for member in context.view.members)))
        self._begin()

    def order(self, holders: Iterable[str]) -> bool:
        """As the leader, order a checkpoint of the newest commit unless one is under way. Return whether it exists."""
        context = self._context
        place = self._place(self._context.step)
        save = next((known for known in (self._now, self._watched) if known is not None and known.place == place), None)
        if place <= context.saved.newest_checkpoint:
            return True
        is_begun = place == context.saved.assigned and place > context.saved.failed_checkpoint
        is_stuck = save is None or save.is_interrupted or context.now - save.began > self._copy_s
        if save is not None:  # a leader that has restarted was not told of the holders that were lost before
            is_stuck |= not save.holders.keys() <= context.peers.reachable
        if context.now >= self._order_at and (not is_begun or (is_stuck and self._due is None)):
            self._order_at = context.now + context.setup.min_timeout_s
            context.send_members(SaveOrdered(context.decision.slot, tuple(sorted(holders))))
            self._known.list_again()  # it may write no part, and then has no `repeat`
        return False

    def order_if_interrupted(self, holders: Iterable[str]) -> None:
        """As the one who leads a stop, order the last checkpoint again if it `lacks_a_keeper`."""
        if self.lacks_a_keeper:
            self.order(holders)

    @property
    def lacks_a_keeper(self) -> bool:
        """Whether the newest commit's checkpoint has lost a writer, and has to be begun anew.

        Its parts may be only on that writer's disk, and the manifest would wait in vain for their copies.
        """
        context = self._context
        place = self._place(context.step)
        if not context.setup.checkpoint.keepers or place <= context.saved.newest_checkpoint:
            return False
        save = next((save for save in (self._now, self._watched) if save is not None and save.place == place), None)
        return save is not None and not save.holders.keys() <= context.peers.reachable

    @on_message(SaveOrdered)
    def ordered(self, peer: str, message: SaveOrdered) -> None:
        """Begin the ordered checkpoint anew, since a member that has restarted knows nothing of an earlier attempt."""
        context = self._context
        is_leaders = (peer, message.slot) == (context.leader.peer_id, context.decision.slot)
        setup = context.setup
        # Orders are expected in a club or on the nodes' disks, in a supervised run whose last replica of a stage has to
        # leave, and before a step is tried again after an exception.
        is_expected = context.orders_checkpoints or setup.is_supervised or context.step in context.saved.before_retry
        # A stop without a quorum has no leader, so the member that stops the run may give the order.
        is_stoppers = peer in context.peers.stopping and message.slot == context.decision.slot
        is_leaders |= is_stoppers and setup.checkpoint.is_on_nodes and not context.view.tolerated
        if not (is_expected and is_leaders):
            context.ignore("an order for a checkpoint that is not the leader's")
        elif context.setup.checkpoint_interval:
            self._set_aside()
            context.saved.orders += 1
            context.out.append(effects.ListCheckpoints())  # it may be complete, and its announcement lost
            self._writers.failed_at.clear()
            context.saved.failed_checkpoint = NO_CHECKPOINT
            self._assign(writers(context, message.holders))
            self._begin()

    def _begin(self) -> None:
        context = self._context
        if context.ready:
            self.parameters_ready()
        else:
            self.slot_begun()
        context.everyone.checkpoints_changed()

    def slot_begun(self) -> None:
        """Leave this participant's part to others if the commit that is due will not be in the shards."""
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
            self._set_aside()
            self._now = due
            due.began = context.now
            self._await("parts")
            self._repeat_later()
        self._parts.write(due, due.writers.index(context.me.peer_id))
        self._parts.take_over(self._now)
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
        if self._context.orders_checkpoints and not self._context.mesh.rules.repeats_messages:
            self._context.timeouts.after(self._context.now, ("repeat",), REPEAT_TIMEOUTS * setup.min_timeout_s, "")

    @on_timer("repeat")
    def repeat(self, timer: str, text: str) -> None:
        """Repeat the progress in case a message was lost. A club's run does not end without its last checkpoint."""
        if self._now is not None:
            self._report_progress(self._now)
            self._known.list_again()
            self._repeat_later()

    @on_timer("save")
    def overdue(self, timer: str, text: str) -> None:
        """The checkpoint is late. Keep waiting if there is a reason; else let another holder do the missing work."""
        save = self._now
        if save is None:
            return
        # There are three reasons to wait: the manifest awaits copies or the last validation, the writers are merely
        # slow, or in a large mesh other writers (the collectors) are to act.
        if self._is_being_copied or (save.written and self._awaits_validation(save)):
            self._await("stages")
            return
        if self._is_uploading(save):
            self._await("stages" if save.written else "parts")
            return
        if self._writers.leaves_to_collectors(save):
            self._await("parts")
            return
        self._context.notify(CheckpointDelayed(save.place[1], text))
        if not save.written:
            self._parts.write_again(save)
            self._parts.take_over(save, late=True)
            self._await("parts")
            return
        save.turn += 1
        save.sealing = save.committing = False
        self._await("stages")
        self._advance(self._now)

    def _is_uploading(self, save: CheckpointProgress) -> bool:
        """Whether the writers are merely slow. A second upload of a part would then slow all of them down.

        Large parts get the time that a slow uplink needs. The writers of a lab share theirs, so they also wait while
        their own part is under way, and for as long again as the newest part has taken.
        """
        context = self._context
        setup = context.setup
        if save.failures or len(save.stages) == setup.stages:
            return False
        least_s = max(setup.stage_bytes, default=0) / UPLOAD_BYTES_PER_S
        if not context.recovery.waits_for_slow_writers:
            return context.now - save.began < least_s
        is_writing = bool(save.asked - save.mine.keys()) and context.now < save.began + UPLOAD_PATIENCE * self._copy_s
        return is_writing or context.now - save.began < max(least_s, 2 * (save.advanced_at - save.began))

    def shards_lost(self) -> None:
        """Tell the other holders that this participant cannot write its part. If the commit returns, write it then."""
        context = self._context
        lost = self._due or self._now
        me = self._context.me.peer_id
        self._parts.abandon_all()
        if self._now is not None:
            self._now.asked = set(self._now.mine)
            self._now.waiting.clear()
            self._now.failures = 0
            self._now.sealing = self._now.committing = False
        if lost is None or me not in lost.holders or lost.writers.index(me) in lost.mine:
            return
        self._due = lost
        # An empty receipt tells the others that this participant cannot write its part.
        unable = PartWritten(*lost.place, lost.stage, lost.writers.index(me), b"")
        for peer in self._writers.first_of(lost):
            if peer in context.peers.reachable and peer != me:
                context.send(peer, unable)

    def _set_aside(self) -> None:
        """Make way for the checkpoint of the newest commit. An earlier one can still be completed."""
        save = self._now
        if save is not None and save.place[1] < self._context.step and not self._is_over(save):
            self._earlier.append(save)
        self.forget()

    def _progress_of(self, place: tuple[int, int]) -> CheckpointProgress | None:
        return next((save for save in (self._now, *self._earlier) if save is not None and save.place == place), None)

    def forget(self) -> None:
        """Forget the checkpoint under way."""
        self._now = None
        self._context.timeouts.cancel(("save",))
        self._context.timeouts.cancel(("repeat",))

    # Completing

    def _advance(self, save: CheckpointProgress | None) -> None:
        """Finalize the stage, or write the manifest, if it is this participant's turn."""
        context = self._context
        if save is None or (save is not self._now and self._is_over(save)):
            return
        is_complete = len(save.stages) == context.setup.stages
        if save.written and save.stage not in save.stages:
            if not save.sealing and self._writers.is_our_turn(save, save.writers):
                save.sealing = True
                ends_early = context.ends_early_at(save.place[1])
                context.out.append(effects.FinalizeStage(*save.place, _in_order(save.parts), ends_early, save.moments))
        elif self._awaits_validation(save):
            return
        elif is_complete and not save.committing and self._writers.is_our_turn(save, save.holders):
            save.committing = True
            context.out.append(effects.CommitCheckpoint(*save.place, _in_order(save.stages)))

    def _awaits_validation(self, save: CheckpointProgress) -> bool:
        """Whether the run's last manifest waits for `Validated`, since it has to say whether its loss is the best."""
        context = self._context
        is_last = context.setup.train.tracks_best and save.place[1] == context.last_step
        return is_last and context.saved.validated[0] != context.step_id and not context.peers.stopping

    @on_message(Validated)
    def validated(self, peer: str, message: Validated) -> None:
        """Remember the loss for the manifest. The leader waits for this checkpoint, so it cannot be skipped."""
        context = self._context
        if (peer, message.step_id) != (context.leader.peer_id, context.step_id):
            context.ignore("a validation loss that is not the leader's, or of another step")
            return
        context.saved.validated = message.step_id, message.loss
        if self._schedule.awaits_validation:
            self._assign(writers(context, context.decision.holders))
            self._begin()
        self._advance(self._now)

    # What is done here

    @on_event(events.PartSaved)
    def part_saved(self, event: events.PartSaved) -> None:
        """Report a part that the shards have written, and begin any that has waited for it."""
        self._parts.saved(self._progress_of((event.timeline, event.commit)), event)
        self._parts.write_waiting(self._now)

    def checkpoints_changed(self) -> None:
        """Begin a part that was waiting for an earlier checkpoint, which may now exist or have failed."""
        saved = self._context.saved
        if saved.assigned <= max(saved.newest_checkpoint, saved.failed_checkpoint):
            saved.costs.checkpoints.end(self._context.now)
        self._parts.write_waiting(self._now)

    @on_event(events.StageFinalized)
    def stage_sealed(self, event: events.StageFinalized) -> None:
        """Tell all members that this stage is complete in the store."""
        if save := self._progress_of((event.timeline, event.commit)):
            save.sealing = False
            self._context.send_members(StageComplete(*save.place, save.stage, event.receipt))

    @on_event(events.CheckpointCommitted)
    def committed(self, event: events.CheckpointCommitted) -> None:
        """Announce the checkpoint to all members, now that its manifest is in the store."""
        self._context.send_members(CheckpointAnnounced(event.timeline, event.commit, manifest=event.manifest))

    @on_event(events.SaveFailed)
    def failed(self, event: events.SaveFailed) -> None:
        """Report a failed write to the store. Another holder tries, if there is one; else the checkpoint fails."""
        context = self._context
        save = self._now
        place = (event.timeline, event.commit)
        me = context.me.peer_id
        others_can_write = True
        self._writers.failed_at[me] = event.commit
        self._parts.abandon(place)
        self._parts.write_waiting(save)
        if save is not None and place == save.place:
            save.sealing = save.committing = False
            save.failures += 1
            others = self._writers.able(save, save.holders if save.stage in save.stages else save.writers)
            others_can_write = any(not self._writers.is_failing(save, peer) for peer in others)
        # Report only the store's failure if the checkpoint exists or can still be written, and otherwise its loss.
        replaced = place <= context.saved.newest_checkpoint or (
            others_can_write and save is not None and place == save.place
        )
        if replaced:
            context.notify(StoreFailed(context.me.name, event.reason))
        else:
            context.notify(CheckpointNotWritten(event.commit, event.reason))
        context.send_members(CheckpointAnnounced(*place, event.reason[:MAX_REASON], others_can_write))

    # What others report

    @on_message(PartWritten, StageComplete, CheckpointAnnounced)
    def receive(self, peer: str, message: PartWritten | StageComplete | CheckpointAnnounced) -> None:
        """Record another participant's progress. Keep it for later if its checkpoint has not begun here yet."""
        if isinstance(message, CheckpointAnnounced):
            self._stored(peer, message)
            return
        current = self._now
        place = (message.timeline, message.commit)
        save = self._progress_of(place)
        if save is None:
            if place > max(current.place if current is not None else (-1, -1), self._context.saved.newest_checkpoint):
                self._reorder_buffer.append((peer, message))
            self._context.ignore("progress of another checkpoint")
        elif isinstance(message, PartWritten):
            self._saved(save, peer, message)
        elif 0 <= message.stage < self._context.setup.stages:
            save.stages[message.stage] = message.receipt
        self._advance(save or current)

    def _saved(self, save: CheckpointProgress, peer: str, message: PartWritten) -> None:
        """Record a part that a replica has written, or take over from a holder that has lost the commit."""
        if not message.receipt:
            save.unable.add(peer)
            self._parts.take_over(self._now)
        elif message.stage == save.stage and 0 <= message.part < len(save.writers) and message.part not in save.parts:
            save.parts[message.part] = message.receipt
            save.advanced_at = self._context.now
            save.unable.discard(peer)
            # Its store works again, so it can help others.
            if self._writers.failed_at.get(peer, math.inf) < message.commit:
                del self._writers.failed_at[peer]
                self._parts.take_over(self._now)
            if save.written and save is self._now:
                self._context.timeouts.done(self._context.now, ("save",))
                self._await("stages")

    def _stored(self, peer: str, message: CheckpointAnnounced) -> None:
        """Handle the news that a checkpoint exists or has failed at a peer. If voters may lie, the store is asked."""
        context = self._context
        place = (message.timeline, message.commit)
        if message.failure and context.may_exist(place):
            self._writers.failed_at[peer] = message.commit
            if message.alone or self._writers.doubts_failure(peer, message.commit):
                self._parts.take_over(self._now)
                self._advance(self._now)
                return
        if not self._known.is_news(message):
            return
        exists = self._known.note(peer, message)
        if exists and self._now is not None and place >= self._now.place:
            self.forget()
        context.everyone.checkpoints_changed()

    @on_event(events.CheckpointsListed)
    def listed(self, event: events.CheckpointsListed) -> None:
        """Take note of the checkpoints in the store. The one under way may be among them."""
        context = self._context
        self._known.take_listing(event)
        if self._now is not None and self._now.place <= context.saved.newest_checkpoint:
            self.forget()
        context.everyone.checkpoints_changed()

    @property
    def settled(self) -> bool:
        """Whether the checkpoint that is due exists, or has failed."""
        return self.is_settled(self._context.step)

    def is_settled(self, commit: int) -> bool:
        """Whether a commit's checkpoint exists, or has failed."""
        return self._known.is_settled(commit)

    def peer_up(self, peer: str) -> None:
        """Tell a peer of the newest checkpoint and of the progress of the current one, which it may have missed."""
        context = self._context
        newest = self._context.saved.newest_checkpoint
        if newest[1] >= 0:
            context.greet(peer, CheckpointAnnounced(*newest, manifest=known_manifests(context).get(newest, b"")))
        self.peers_changed()

    def peer_lost(self, peer: str) -> None:
        """Let other holders of the commit write a lost peer's parts."""
        for save in filter(None, (self._now, self._watched)):
            save.is_interrupted |= peer in save.holders
        self.peers_changed()

    def peers_changed(self) -> None:
        """A participant came, left or moved: take over its parts, and repeat what it may have missed."""
        save = self._now
        if save is None:
            return
        self._report_progress(save)
        self._parts.take_over(self._now)
        self._advance(self._now)

    def _report_progress(self, save: CheckpointProgress) -> None:
        for part in sorted(save.mine):
            self._parts.report(save, part)
        if (mine := save.stages.get(save.stage)) is not None and self._writers.is_our_turn(save, save.writers):
            self._context.send_members(StageComplete(*save.place, save.stage, mine))


def _in_order(receipts: dict[int, bytes]) -> tuple[bytes, ...]:
    return tuple(receipts[number] for number in sorted(receipts))
