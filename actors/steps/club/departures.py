"""How a club's member switches off, and how a lab hands the run over to the others."""

from __future__ import annotations

import math

from actors.run_events.run_end import RunHandedOver
from actors.steps.consensus.messages import DecisionRequest
from actors.steps.member.departure import Departure
from actors.steps.member.interruption import LOOK_S, PASSES_S, SNAPSHOT_BYTES_PER_S, SNAPSHOT_S, STEP_S, Interruption
from actors.steps.member.self_report import SelfReport
from actors.steps.pipeline.shard_queue import ShardQueue
from actors.steps.recovery.checkpoint_messages import HandingOver
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.recovery.pause_snapshots import PauseSnapshots
from actors.steps.shared.effects import Departed
from actors.steps.shared.events import Interrupted, LeaveRequested
from actors.steps.shared.part import on_event, on_message, on_timer
from actors.steps.shared.step_state import StepContext

# How a member of a club switches off. Unlike one that leaves, it waits for no successor, and is expected back.
#
#     LeaveRequest (to the voters) ─> the step under way is committed ─> the leader releases its vote, or halts
#         ─> it writes a snapshot of that commit ─> it ends
#
# Members that cannot go on without it write a snapshot of the same commit. So a shutdown costs no step.


class GoingAway(Departure):
    """Takes the place of `Departure` in a club."""

    def __init__(self, context: StepContext, self_report: SelfReport, snapshots: PauseSnapshots) -> None:
        super().__init__(context, self_report)
        self._snapshots = snapshots
        self._asked_at = self._saving_since = math.inf

    @on_event(LeaveRequested)
    def leave(self, event: LeaveRequested) -> None:
        """Ask the others to let this member go."""
        self._asked_at = min(self._asked_at, self._context.now)
        super().leave(event)
        self.look("away", "")

    def slot_begun(self) -> None:
        """A decision may have stopped all timers."""
        if self._context.process.leaving:
            self.look("away", "")

    @on_timer("away")
    def look(self, timer: str, text: str) -> None:
        """Go as soon as no further step can be committed with this member."""
        context = self._context
        if self._gone or context.finished:
            return
        context.timeouts.after(context.now, ("away",), LOOK_S, "")
        is_idle = context.times.halted_in == context.decision.slot or not context.has_quorum or context.view.number <= 0
        is_due = context.now >= min(self._asked_at + STEP_S, self._saving_since)
        if is_due or (is_idle and context.paxos.is_admitted):
            self._depart()

    def _depart(self) -> None:
        """End when the snapshot is on the disk, and the last messages have had a heartbeat to arrive."""
        context = self._context
        setup = self._context.setup
        self._saving_since = min(self._saving_since, context.now)
        is_saved = self._snapshots.save_now()
        waited_s = context.now - self._saving_since
        limit_s = max(SNAPSHOT_S, max(setup.stage_bytes, default=0) / SNAPSHOT_BYTES_PER_S)
        if waited_s < (setup.heartbeat_s if is_saved else limit_s):
            context.timeouts.after(context.now, ("away",), LOOK_S, "")
        else:
            self._gone = True
            context.timeouts.clear()
            context.out.append(Departed(f"{context.me.name} has gone away", returns=True))


# How a run ends at all its labs when one of them has to go, so that the others can go on with another cut.
#
#     Interrupted ─> no further step can be committed with this member ─> HandingOver (to all)
#         ─> all are interrupted, and write a snapshot and a checkpoint of the newest commit ─> all end
#
# It needs no leader: every stage has one member, so the word of any member makes the newest commit the last one. If the
# checkpoint fails, the snapshots remain, and the same run goes on when all its labs are back.


MISSING_HEARTBEATS = 3
"""Heartbeats for which the checkpoint waits for a stage that cannot be reached."""


class Handover(Interruption):
    """Takes the place of `Interruption` in a club whose labs have a cut for each majority."""

    def __init__(
        self, context: StepContext, snapshots: PauseSnapshots, queue: ShardQueue, saver: CheckpointSaver
    ) -> None:
        super().__init__(context, snapshots, queue)
        self._saver = saver
        self._last_slot: int | None = None
        """The slot of which a member has said that no step follows on it."""
        self._told_at = -math.inf
        self._whole_at = -math.inf
        """When each stage last had a member that could be reached."""
        self._saving_since = math.inf
        self._saved_at = math.inf

    @on_message(HandingOver)
    def handing_over(self, peer: str, message: HandingOver) -> None:
        """Another member has to go."""
        context = self._context
        if message.slot > context.decision.slot:
            context.send(peer, DecisionRequest(context.decision.slot))
        elif message.slot == context.decision.slot:
            self._last_slot = message.slot
        if not context.process.is_interrupted:
            context.notify(RunHandedOver(context.names([peer])))
            self.interrupt(Interrupted())

    def _may_commit(self) -> bool:
        return self._last_slot != self._context.decision.slot and super()._may_commit()

    def _lacks_state(self) -> bool:
        """Whether a kill has cost this member the newest commit. The others would wait for its part in vain."""
        context = self._context
        held = context.held
        if not held.built or held.restoring or held.loading or held.applying is not None:
            return False
        # It may hold an older commit: in a run that began without a checkpoint, new shards hold the initial weights.
        return not context.ready and context.step not in context.rollback_candidates

    def _stays(self) -> bool:
        """Tell the others, and stay until the checkpoint exists, has failed, or lacks a stage."""
        context = self._context
        setup = context.setup
        now = context.now
        if self._may_commit():  # no commit is known to be the last, and without this member none gets a checkpoint
            return now < self._asked_at + PASSES_S
        self._saving_since = min(self._saving_since, now)
        if now >= self._told_at + setup.heartbeat_s:
            self._told_at = now
            context.send_members(HandingOver(context.decision.slot))
        if context.step <= setup.first_commit or self._saver.settled or self._lacks_state():
            self._saved_at = min(self._saved_at, now)
            return now < self._saved_at + setup.heartbeat_s  # its last messages have yet to arrive
        served = {member.stage for member in context.view.members if member.peer_id in context.peers.reachable}
        if len(served) == setup.stages:
            self._whole_at = now
            self._saver.save_now()
        is_late = now >= self._saving_since + self._saver.limit_s()
        return not is_late and now < self._whole_at + MISSING_HEARTBEATS * setup.heartbeat_s
