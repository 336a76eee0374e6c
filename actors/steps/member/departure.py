"""Lets a participant leave the run in good order, and handles the `Abort` with which another member ends.

    LeaveRequested ─> LeaveRequest (to the voters, each heartbeat) ─> a decision removes it from the view
        ─> the voters confirm that they know that decision ─> Departed

The participant goes on working until it is removed. A stage's last replica waits for a successor. If its node is about
to go (`LeaveOverdue`), it asks for a checkpoint instead. A member that is preempted and expected back does not leave at
all; see `interruption.py`.
"""

from __future__ import annotations

import math

from actors.run_events.participant import LeaveAnnounced, ParticipantEnded
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.membership_messages import Abort, LeaveRequest
from actors.steps.consensus.messages import DecisionRequest
from actors.steps.member.self_report import SelfReport
from actors.steps.shared.checkpoint_rules import is_guest
from actors.steps.shared.effects import Departed
from actors.steps.shared.events import LeaveOverdue, LeaveRequested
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
        """Forget who has ended the run, since a new decision shows that it continues."""
        self._ended.clear()

    @on_message(Abort)
    def aborted(self, peer: str, message: Abort) -> None:
        """Handle the `Abort` of a participant that has ended: end the run here too, or treat the sender as lost.

        The run ends once more than `view.tolerated` members have aborted it. That is the bound on Byzantine faults, and
        usually 0. `message.alone` means that only the sender has failed, and `message.stopped` that a user has stopped
        it.
        """
        context = self._context
        view = self._context.view
        member = view.member(peer)
        # In a club, the host (a participant without a ticket) may stop the run by itself, even without a vote.
        if context.setup.host_may_stop and message.stopped and not is_guest(context, peer):
            context.fail(message.reason, stopped=True, tell=False)
            return
        if member is None:
            context.ignore("the end of the run, from a participant without a vote")
            return
        # Three kinds of `Abort` do not count. First, the run can go on without the failed member, usually because its
        # stage has another replica.
        replaceable = message.alone and context.absence.outlasts_failure(view, member)
        # Second, a guest may stop or lose its own machine, but that does not end the run.
        only_itself = (message.alone or message.stopped) and peer in context.decision.tickets.values()
        # Third, a member outside the voting committee has failed. A stop by its user does count, since the owner's site
        # may have no seat in the committee.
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
        """Ask the others to save the run and release this participant, whose node goes before a successor comes."""
        self._context.process.overdue = event
        if not self.go():
            self.request_leave()

    def go(self) -> bool:
        """Leave if this participant wants to and is not needed; return whether it is leaving.

        It first waits until the remaining voters have confirmed the decision that removes it. That decision may rest on
        the votes of leaving members, in which case nobody else could repeat it, or agree on another one.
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
        """Count a member as having confirmed the leave if it knows the newest decision, and leave if that is enough."""
        if self._leaving_since < math.inf and not self._gone and decision.slot >= self._context.decision.slot:
            self._confirmed.add(peer)
            if self.is_released():
                self._depart()

    def _part(self) -> None:
        """Leave if released. Otherwise send the decision to the voters that have not confirmed it, and retry later."""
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
        """Whether the wait for confirmations is over: all reachable voters have confirmed, or time has run out."""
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
        """Retry leaving, since some members have not confirmed the decision yet."""
        self.go()

    @on_timer("depart")
    def ask_again(self, timer: str, text: str) -> None:
        """Repeat the request to leave, since no decision has granted it yet."""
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
