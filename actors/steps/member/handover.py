"""How a run ends at all its labs when one of them has to go, so that the others can go on with another cut.

    Interrupted ─> no further step can be committed with this member ─> HandingOver (to all)
        ─> all are interrupted, and write a snapshot and a checkpoint of the newest commit ─> all end

It needs no leader: every stage has one member, so the word of any member makes the newest commit the last one. If the
checkpoint fails, the snapshots remain, and the same run goes on when all its labs are back.
"""

from __future__ import annotations

import math

from actors.run_events.run_end import RunHandedOver
from actors.steps.consensus.messages import DecisionRequest
from actors.steps.core.events import Interrupted
from actors.steps.core.part import on_message
from actors.steps.core.step_state import StepContext
from actors.steps.durability.checkpoint_saver import CheckpointSaver
from actors.steps.durability.messages import HandingOver
from actors.steps.durability.pause_snapshots import PauseSnapshots
from actors.steps.member.interruption import PASSES_S, Interruption
from actors.steps.pipeline.shard_queue import ShardQueue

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
        if context.step <= setup.first_commit or self._saver.settled:
            self._saved_at = min(self._saved_at, now)
            return now < self._saved_at + setup.heartbeat_s  # its last messages have yet to arrive
        served = {member.stage for member in context.view.members if member.peer_id in context.peers.reachable}
        if len(served) == setup.stages:
            self._whole_at = now
            self._saver.save_now()
        is_late = now >= self._saving_since + self._saver.limit_s()
        return not is_late and now < self._whole_at + MISSING_HEARTBEATS * setup.heartbeat_s
