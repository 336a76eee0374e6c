"""What a participant does whose vote, its stored Paxos state, is from a copied or restored folder.

A *generation* numbers the processes of one key that share such a state. A *seat* in the view is for one generation.

The copy may be older than what its owner has promised, and the original may still be in use. So it counts as a lost
vote: the process is a new generation, which a quorum of the others admits.

If too many folders are copies, there is no such quorum. A copy then takes its old seat again, but only while every
voter is present and none knows a later decision. The copies do so in turn, and stop as soon as there is a quorum. Only
as many copies return as are needed, so that quorum has every original vote, and finds whatever one of those has
accepted. A decision that only copies have accepted, and that nobody knows any more, is lost with their originals.

A voter that its club has removed can never be present again, so it counts like such an original.
"""

from __future__ import annotations

import math
from dataclasses import replace

from actors.steps.club.events import VoteResumed
from actors.steps.consensus.leader_messages import ReportUpdate
from actors.steps.consensus.messages import DecisionRequest
from actors.steps.member.leader import Leader
from actors.steps.member.leader_election import LeaderElection
from actors.steps.member.quorum import Quorum
from actors.steps.member.self_report import SelfReport
from actors.steps.shared.events import MachinesExpelled
from actors.steps.shared.part import Part, on_event, on_timer
from actors.steps.shared.step_state import StepContext

TURN_HEARTBEATS = 4
"""The time between the turns of two copies. With less, both take their seats before they have heard of each other."""


class CopiedVote(Part):
    """The part that deals with a copied vote.

    It acts only in a process that has started with one, or whose seat a later generation has taken.
    """

    def __init__(
        self,
        context: StepContext,
        leader: Leader,
        election: LeaderElection,
        quorum: Quorum,
        self_report: SelfReport,
        *,
        is_copy: bool = True,
    ) -> None:
        super().__init__(context)
        self._is_copy = is_copy
        self._leader = leader
        self._election = election
        self._quorum = quorum
        self._self_report = self_report
        self._stuck_since = math.inf
        """The time since which all voters have been here with the same decision, and yet without a quorum."""

    def slot_begun(self) -> None:
        """Keep looking for as long as the view has the earlier generation of this participant."""
        context = self._context
        self._stuck_since = math.inf
        seat = context.view.member(context.me.peer_id)
        if seat is not None and seat.generation > context.me.generation:
            # The seat is that of a copy, or of this machine before `_resume`. Only a later generation can replace it.
            self._is_copy = True
            self._become(seat.generation + 1)
        self._look_later()

    def peer_lost(self, peer: str) -> None:
        """Stop counting the time without progress, because the lost peer may return with another decision."""
        self._stuck_since = math.inf

    @on_event(MachinesExpelled)
    def expelled(self, event: MachinesExpelled) -> None:
        """Wait for these no more."""
        self._leader.admission_queue.expelled = event.machines

    def _look_later(self) -> None:
        context = self._context
        if self._is_copy and context.me.peer_id in context.restarted_voters():
            context.timeouts.after(context.now, ("copied",), context.setup.heartbeat_s, "")

    @on_timer("copied")
    def look(self, timer: str, text: str) -> None:
        """Take the old seat if it is this participant's turn."""
        context = self._context
        if context.me.peer_id in context.restarted_voters() - context.view.removed and self._is_stuck():
            self._stuck_since = min(self._stuck_since, context.now)
            turns = sum(one.peer_id <= context.me.peer_id for one in context.view.voting)
            if context.now >= self._stuck_since + turns * TURN_HEARTBEATS * context.setup.heartbeat_s:
                self._resume()
        else:
            self._stuck_since = math.inf
        self._look_later()

    def _is_stuck(self) -> bool:
        """Whether no quorum can admit this participant, although nobody is missing who could know more.

        It asks the peers whose newest decision it does not know.
        """
        context = self._context
        slot = context.decision.slot
        voters = (
            {one.peer_id for one in context.view.voting} - context.view.removed - self._leader.admission_queue.expelled
        )
        if context.has_quorum or not voters <= context.peers.reachable:
            return False
        others = (voters | (context.decision.assignments.keys() & context.peers.reachable)) - {context.me.peer_id}
        unknown = sorted(peer for peer in others if context.peers.slots.get(peer) != slot)
        for peer in unknown:
            context.send(peer, DecisionRequest(slot + 1))  # this makes the peer ask back, which shows its slot
            context.send(peer, DecisionRequest(slot))  # the peer stores the last slot that it was asked with
        return not unknown

    def _become(self, generation: int) -> None:
        context = self._context
        context.me = replace(context.me, generation=generation)
        context.paxos.resume_as(generation)

    def _resume(self) -> None:
        context = self._context
        seat = context.view.member(context.me.peer_id)
        assert seat is not None
        self._become(seat.generation)
        context.notify(VoteResumed(context.me.name))
        # A report with the old generation withdraws the request for a new seat, which also non-members have got.
        report = ReportUpdate(context.paxos.slot, context.paxos.promised, self._self_report.report())
        context.send_members(report)
        for peer in sorted(context.peers.reachable - context.view.peers):
            context.send(peer, report)
        self._self_report.slot_begun()
        self._quorum.review()
        self._leader.continue_slot()
        self._election.slot_begun()
