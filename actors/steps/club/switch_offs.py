"""The leader's side of `GoingAway`: no new step begins while a member that switches off is still in the view."""

from __future__ import annotations

import math

from actors.steps.recovery.checkpoint_messages import Halted
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.rounds.led_slot import LedSlot, PauseReason
from actors.steps.rounds.slot_halts import SlotHalts

# The longest waits for a checkpoint before a member goes, and for all of its going. They ignore the size, since a
# shutdown kills after 90 s, and the snapshot that keeps the steps has to begin before that.
CHECKPOINT_S = 45.0
HALT_S = 120.0


class SwitchOffs(SlotHalts):
    """Pauses one slot, so that no step begins while a member that switches off is in the view."""

    def __init__(self, slot: LedSlot, saver: CheckpointSaver) -> None:
        self._slot = slot
        self._saver = saver
        self._context = slot.context
        self._since = math.inf

    @property
    def awaited_leavers(self) -> set[str]:
        """The members that switch off, and are still here."""
        context = self._context
        return self._slot.admission_queue.leaving.keys() & context.view.peers & context.peers.reachable

    def saves_first(self) -> bool:
        """Pause for a checkpoint if a stage loses its last member, while an earlier one may return before it."""
        context = self._context
        reports = self._slot.member_reports
        going = self.awaited_leavers
        if not (going and context.setup.checkpoint_interval) or reports.missing_stages():
            return False
        served_stages = {reports.stage_of(peer) for peer in reports.workers() if peer not in going}
        assigned_stages = {stages[-1] for peer, stages in context.decision.assignments.items() if peer not in going}
        if assigned_stages <= served_stages or context.step <= context.setup.first_commit or self._saver.settled:
            return False
        if waits := self._pauses(CHECKPOINT_S):
            self._saver.order(reports.workers())
        return waits

    def halts(self) -> bool:
        """Pause, and tell those who keep their vote that they can go."""
        if halts := bool(self.awaited_leavers) and self._pauses(HALT_S):
            for peer in sorted(self.awaited_leavers):
                self._context.send(peer, Halted(self._context.decision.slot))
        return halts

    def _pauses(self, longest_s: float) -> bool:
        """Pause the slot and return True, unless work has begun or the wait has already lasted `longest_s`."""
        context = self._context
        if self._slot.is_spent:
            return False
        self._since = min(self._since, context.now)
        if context.now >= self._since + longest_s:
            return False
        self._slot.pause(PauseReason.SWITCHING_OFF, silent=True)
        context.timeouts.after(context.now, ("saving",), context.setup.heartbeat_s, "")
        return True
