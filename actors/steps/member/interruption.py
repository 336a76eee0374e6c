"""How a member saves and ends when a scheduler takes its machine, which may leave it only seconds.

    Interrupted ─> it begins no further pass, and reports no further step as ready
        ─> it writes a snapshot of the newest commit ─> it ends

It gives up the step under way, and asks nobody. To the others it is a member that is slow and
then gone. Those who cannot go on without it write a snapshot of the same commit, so no committed step is lost.

Only members that are expected back have this part: invited sites, and the members of a club.
"""

from __future__ import annotations

import math

from actors.steps.pipeline.shard_queue import ShardQueue
from actors.steps.recovery.pause_snapshots import PauseSnapshots
from actors.steps.shared.effects import Departed
from actors.steps.shared.events import Interrupted
from actors.steps.shared.part import Part, on_event, on_timer
from actors.steps.shared.step_state import StepContext

STEP_S = 60.0
"""The time that the step under way has. A shutdown usually kills all processes after 90 s."""

# The time that the snapshot has at least, and the slowest disk for which a large stage waits.
SNAPSHOT_S = 20.0
SNAPSHOT_BYTES_PER_S = 50e6

LOOK_S = 0.25
"""How often an interrupted member polls its snapshot."""
PASSES_S = 600.0
"""The longest wait for the passes that the shards have been given. They write the snapshot only after these."""
DECISION_S = 5.0
"""The time for which the snapshot waits if the step under way may still be committed. A longer wait more often saves
the writing of a second snapshot; a shorter one leaves more time for the first."""


class Interruption(Part):
    """Ends a member that is expected back with its stage, its vote and its disk."""

    def __init__(self, context: StepContext, snapshots: PauseSnapshots, queue: ShardQueue) -> None:
        super().__init__(context)
        self._snapshots = snapshots
        self._queue = queue
        self._asked_at = math.inf
        self._busy_until = -math.inf
        """The last time at which a pass was ahead of the snapshot."""
        self._final_since = math.inf
        """The time since which no further step can be committed with this member."""

    @on_event(Interrupted)
    def interrupt(self, event: Interrupted) -> None:
        """Begin to save."""
        self._context.process.is_interrupted = True
        self._asked_at = min(self._asked_at, self._context.now)
        self.poll("interrupted", "")

    def slot_begun(self) -> None:
        """Resume polling, since a decision may have stopped all timers."""
        if self._context.process.is_interrupted:
            self.poll("interrupted", "")

    @on_timer("interrupted")
    def poll(self, timer: str, text: str) -> None:
        """End when the snapshot is on the disk, and the last messages have had a heartbeat to arrive."""
        context = self._context
        setup = context.setup
        if context.finished:
            return
        context.timeouts.after(context.now, ("interrupted",), LOOK_S, "")
        waited_s = context.now - self._asked_at
        # First, give the step under way a moment to be committed, which would make a snapshot of now outdated.
        if not self._may_commit() or waited_s >= STEP_S:
            self._final_since = min(self._final_since, context.now)
        elif waited_s < DECISION_S:
            return
        # Then ask for the snapshot. Its time limit runs only once the shards have finished the passes ahead of it.
        is_saved = self._snapshots.save_now()
        limit_s = STEP_S + max(SNAPSHOT_S, max(setup.stage_bytes, default=0) / SNAPSHOT_BYTES_PER_S)
        if self._queue.is_busy and waited_s < PASSES_S:
            self._busy_until = context.now
        gives_up_at = max(self._final_since, self._busy_until) + limit_s
        if self._stays():
            return
        ends_at = self._final_since + setup.heartbeat_s if is_saved else gives_up_at
        if context.now >= ends_at:
            context.timeouts.clear()
            context.out.append(Departed(f"{context.me.name} has gone away", returns=True))

    def _stays(self) -> bool:
        """Return whether the end has to wait for something else. A club overrides this; see `club/departures.py`."""
        return False

    def _may_commit(self) -> bool:
        """Whether this member has reported the step under way as ready, and the others can still decide on it."""
        context = self._context
        report = context.plan.reported
        if report is None or report.slot != context.paxos.slot or self._snapshots.is_paused:
            return False
        # A later order needs a new report, which it will not send.
        is_current = context.plan.last_order <= (report.slot, report.ballot, report.number)
        return is_current or context.trust.averages_outlast_orders
