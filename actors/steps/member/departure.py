"""How a participant goes: it leaves, or is preempted."""

from __future__ import annotations

import math

from actors.run_events.participant import LeaveAnnounced, ParticipantEnded
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.membership_messages import Abort, LeaveRequest
from actors.steps.consensus.messages import DecisionRequest
from actors.steps.member.self_report import SelfReport
from actors.steps.pipeline.shard_queue import ShardQueue
from actors.steps.recovery.local_snapshots import PauseSnapshots
from actors.steps.shared.checkpoint_rules import is_guest
from actors.steps.shared.effects import Departed
from actors.steps.shared.events import Interrupted, LeaveOverdue, LeaveRequested
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_event, on_message, on_timer
from actors.steps.shared.step_state import StepContext

GOODBYE_HEARTBEATS = 4
"""Heartbeats that a leaving participant waits for the last members, once one of them knows that it leaves."""


class Departure(Part):
    """Leaves once this participant has no vote and no other member needs its parameters.

    Args:
        context: shared state.
        self_report: knows whether this participant is needed, and asks for a vote if it is.
    """

    def __init__(self, context: StepContext, self_report: SelfReport) -> None:
        super().__init__(context)
        self._self_report = self_report
        self._leaving_since = math.inf
        """The time since which no member needs this participant."""
        self._confirmed: set[str] = set()
        """Members that know since then that this participant leaves."""
        self._gone = False
        self._ended: set[str] = set()
        """Participants for which the run has ended in this slot."""

    def decided(self, change: DecisionChange) -> None:
        """The run continues."""
        self._ended.clear()

    @on_message(Abort)
    def aborted(self, peer: str, message: Abort) -> None:
        """The run has ended for another participant. It ends here, too, if more voters say so than may lie.

        If the user of a ticket stops, or its machine fails, the run has only lost that participant. A member
        without a vote counts only if a user stops it, since the owner's site may have no seat in the committee.
        """
        context = self._context
        view = self._context.view
        member = view.member(peer)
        if context.setup.host_may_stop and message.stopped and not is_guest(context, peer):
            context.fail(message.reason, stopped=True, tell=False)
            return
        if member is None:
            context.ignore("the end of the run, from a participant without a vote")
            return
        replaceable = message.alone and context.absence.outlasts_failure(view, member)
        only_itself = (message.alone or message.stopped) and peer in context.decision.tickets.values()
        has_no_say = view.is_outside_committee(peer) and view.number > 0 and not message.stopped
        if not (replaceable or only_itself or has_no_say):
            self._ended.add(peer)
        if len(self._ended & view.peers) > view.tolerated:
            damaged = message.damaged_checkpoint
            context.fail(message.reason, stopped=message.stopped, damaged_checkpoint=damaged, tell=False)
        else:
            context.notify(ParticipantEnded(member.name, message.reason))
            context.lose_peer(peer, message.reason, gone=True)

    @on_event(LeaveRequested)
    def leave(self, event: LeaveRequested) -> None:
        """Ask the other members to let this one go."""
        context = self._context
        if context.process.leaving:
            return
        context.process.leaving = True
        context.notify(LeaveAnnounced(context.me.name, event.reason))
        if not self.go():
            self.request_leave()
            self._self_report.request_admission()

    @on_event(LeaveOverdue)
    def hurry(self, event: LeaveOverdue) -> None:
        """Ask the others to save the run and to let this one go, although nobody else has its stage."""
        self._context.process.overdue = event
        if not self.go():
            self.request_leave()

    def go(self) -> bool:
        """Leave if this participant wants to and is not needed; return whether it leaves.

        It waits until the remaining members have confirmed the decision that lets it leave. That decision may have been
        made by the votes of those that leave; then no one else could repeat it, or agree on another one.
        """
        context = self._context
        if self._gone:
            return True
        if not context.process.leaving or context.paxos.is_admitted or self._self_report.needed:
            self._leaving_since = math.inf
            return False
        if self._leaving_since == math.inf:
            self._leaving_since = context.now
            self._confirmed = set()
            context.timeouts.clear()
        self._part()
        return True

    def heard(self, peer: str, decision: Decision) -> None:
        """A member says which decision is the newest that it knows."""
        if self._leaving_since < math.inf and not self._gone and decision.slot >= self._context.decision.slot:
            self._confirmed.add(peer)
            if self.is_released():
                self._depart()

    def _part(self) -> None:
        context = self._context
        if self.is_released():
            self._depart()
            return
        slot = context.decision.slot
        for peer in self._unconfirmed():
            context.send(peer, context.decided)
            context.send(peer, DecisionRequest(slot - 1))  # the answer shows whether the decision has arrived
        context.timeouts.after(context.now, ("farewell",), context.setup.heartbeat_s, "")

    def _unconfirmed(self) -> list[str]:
        context = self._context
        voters = (voter.peer_id for voter in context.view.voting)
        return [peer for peer in voters if peer in context.peers.reachable and peer not in self._confirmed]

    def is_released(self) -> bool:
        setup = self._context.setup
        waited = self._context.now - self._leaving_since
        if self._context.decision.slot < 0:
            return True
        if self._confirmed:
            return not self._unconfirmed() or waited >= GOODBYE_HEARTBEATS * setup.heartbeat_s
        return waited >= setup.min_timeout_s

    def _depart(self) -> None:
        self._gone = True
        self._context.timeouts.clear()
        self._context.out.append(Departed(f"{self._context.me.name} has left the run"))

    @on_timer("farewell")
    def go_on(self, timer: str, text: str) -> None:
        """Some members have not confirmed yet that they know the decision."""
        self.go()

    @on_timer("depart")
    def ask_again(self, timer: str, text: str) -> None:
        """No decision has let this member go yet."""
        self.request_leave()

    def request_leave(self) -> None:
        """Tell all voters that this one wants to leave, and again after a heartbeat."""
        context = self._context
        context.timeouts.after(context.now, ("depart",), context.setup.heartbeat_s, "")
        request = LeaveRequest(context.decision.slot, context.me.generation)
        if (overdue := context.process.overdue) is not None:
            request = LeaveRequest(
                request.slot, request.generation, True, overdue.wants_checkpoint, overdue.saved_commit
            )
        context.send_voters(request)


# How a member saves and ends when a scheduler takes its machine, which may leave it only seconds.
#
#     Interrupted ─> it begins no further pass, and reports no further step as ready
#         ─> it writes a snapshot of the newest commit ─> it ends
#
# It gives up the step under way, and asks nobody. To the others it is a member that is slow and
# then gone. Those who cannot go on without it write a snapshot of the same commit, so no committed step is lost.


STEP_S = 60.0
"""The time that the step under way has. A shutdown usually kills all processes after 90 s."""

# The time that the snapshot has at least, and the slowest disk for which a large stage waits.
SNAPSHOT_S = 20.0
SNAPSHOT_BYTES_PER_S = 50e6

LOOK_S = 0.25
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
        """A decision may have stopped all timers."""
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
        if not self._may_commit() or waited_s >= STEP_S:
            self._final_since = min(self._final_since, context.now)
        elif waited_s < DECISION_S:
            return
        is_saved = self._snapshots.save_now()
        limit_s = STEP_S + max(SNAPSHOT_S, max(setup.stage_bytes, default=0) / SNAPSHOT_BYTES_PER_S)
        if self._queue.is_busy and waited_s < PASSES_S:
            self._busy_until = context.now
        gives_up_at = max(self._final_since, self._busy_until) + limit_s
        if not self._stays() and context.now >= (self._final_since + setup.heartbeat_s if is_saved else gives_up_at):
            context.timeouts.clear()
            context.out.append(Departed(f"{context.me.name} has gone away", returns=True))

    def _stays(self) -> bool:
        """Do what else is due before the end, and return whether that needs more time."""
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
