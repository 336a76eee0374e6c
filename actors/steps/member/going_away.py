"""How a member of a hosted run switches off. Unlike one that leaves, it waits for no successor, and is expected back.

    LeaveRequest (to the voters) ─> the step under way is committed ─> the leader releases its vote, or halts
        ─> it writes a snapshot of that commit ─> it ends

Members that cannot go on without it write a snapshot of the same commit. So a shutdown costs no step.
"""

from __future__ import annotations

import math

from actors.steps.core.effects import Departed
from actors.steps.core.events import LeaveRequested
from actors.steps.core.part import on_event, on_timer
from actors.steps.core.step_state import StepContext
from actors.steps.durability.pause_snapshots import PauseSnapshots
from actors.steps.member.departure import Departure
from actors.steps.member.self_report import SelfReport

STEP_S = 60.0
"""The time that the step under way has. A shutdown usually kills all processes after 90 s."""

# The time that the snapshot has at least, and the slowest disk for which a large stage waits.
SNAPSHOT_S = 20.0
SNAPSHOT_BYTES_PER_S = 50e6

LOOK_S = 0.25


class GoingAway(Departure):
    """Takes the place of `Departure` in a hosted run."""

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
