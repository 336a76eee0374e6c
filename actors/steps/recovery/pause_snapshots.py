"""Writes a snapshot of the commit at which a run pauses, in runs whose members are expected to come back.

Such a pause may last a night, and end with a power cut. Without the snapshot, the steps since the last one are lost.
"""

from __future__ import annotations

from actors.steps.shared.effects import (
    SaveSnapshot,
)
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_timer
from actors.steps.shared.step_state import StepContext

# A failed snapshot is tried again by any event after `REPEAT_S`, and by a timer after `RETRY_S`.
REPEAT_S = 15.0
RETRY_S = 300.0


class PauseSnapshots(Part):
    """Writes snapshots beside those that `train.local_snapshot_interval` asks for."""

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._asked: SaveSnapshot | None = None
        self._asked_at = 0.0

    def save_now(self) -> bool:
        """Write a snapshot of the newest commit. Return whether it is on the disk, or there is nothing to save."""
        context = self._context
        commit = self._context.step
        # A newcomer that has yet to hear a decision is at step -1.
        if not context.setup.trains or commit < 0 or commit in context.rollback_candidates:
            return True
        if not context.ready:
            return context.held.applying is None
        effect = SaveSnapshot(context.timeline_of(commit), commit)
        if effect != self._asked or context.now >= self._asked_at + REPEAT_S:
            self._asked = effect
            self._asked_at = context.now
            context.out.append(effect)
        return False

    @property
    def is_paused(self) -> bool:
        """Whether the run stops, or lacks a quorum or a stage."""
        context = self._context
        served = {member.stage for member in context.view.members if member.peer_id in context.peers.reachable}
        return bool(context.peers.stopping) or not context.has_quorum or len(served) < context.setup.stages

    def _save_if_paused(self) -> None:
        context = self._context
        is_last = context.step == context.last_step and not context.finished  # it waits for its checkpoint's keepers
        if (self.is_paused or is_last) and context.step > context.setup.first_commit and not self.save_now():
            context.timeouts.after(context.now, ("resave",), RETRY_S, "")

    @on_timer("resave")
    def retry(self, timer: str, text: str) -> None:
        """Try a failed snapshot again, since the disk may have room now."""
        self._save_if_paused()

    def slot_begun(self) -> None:
        """Save if the new view lacks a stage or a quorum."""
        self._save_if_paused()

    def parameters_ready(self) -> None:
        """Save if the run is paused, since its last commit may have been applied only now."""
        self._save_if_paused()

    def peer_lost(self, peer: str) -> None:
        """Save if the run cannot go on without the lost peer."""
        self._save_if_paused()

    def checkpoints_changed(self) -> None:
        """Save if the run stops, which the order of a checkpoint may show."""
        self._save_if_paused()

    def decided(self, change: DecisionChange) -> None:
        """Forget the last request after a change of stage, since the new stage has its own snapshots."""
        if change.stage_changed:
            self._asked = None

    def shards_lost(self) -> None:
        """Forget the last request, which is lost with the shards."""
        self._asked = None
