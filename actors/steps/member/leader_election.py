"""Keeps a run able to decide by replacing a leader that has failed.

The members own the ballots of a slot in turn, and a ballot's owner leads. Each voter watches the leader's heartbeats.
If they stop, the owner of the next ballot starts Paxos phase 1, and the others wait for it. If voters may lie, a leader
that keeps sending heartbeats but decides nothing is replaced, too.

Two timers do this. "leader" expires when the leader, or the awaited successor, has been silent for too long. "slot"
runs only if voters may lie (`view.tolerated`), and expires when the slot has not been decided in time. In a large run,
members outside the voting committee never lead: when their leader is silent, they ask other members for decisions.
"""

from __future__ import annotations

import zlib

from actors.steps.consensus.membership_messages import RemoveVoters
from actors.steps.consensus.messages import DecisionRequest
from actors.steps.member.leader import Leader
from actors.steps.member.quorum import Quorum
from actors.steps.rounds.phases import LeaderPhase
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_message, on_timer
from actors.steps.shared.step_state import StepContext

LEADER_HEARTBEATS = 10
"""A leader that is not declared dead is replaced after a silence of this many heartbeat intervals.

A higher value keeps a leader that only some members cannot reach; a lower one replaces a failed leader earlier.
"""
SUCCESSOR_HEARTBEATS = 2
"""The member that should take over has this many heartbeat intervals before the next one does."""
TURNS = 3
"""If voters may lie, a leader gets more time for each step of a round, up to this often: lost work is done again."""
CONTACTS = 3
"""Members that one without a vote asks for decisions while its leader is silent."""


class LeaderElection(Part):
    """Watches the slot's leader, and lets the next member in turn lead if it fails.

    Args:
        context: shared state.
        leader: leads if it is this member's turn.
        quorum: follows changes of the voters.
    """

    def __init__(self, context: StepContext, leader: Leader, quorum: Quorum) -> None:
        super().__init__(context)
        self._leader = leader
        self._quorum = quorum
        self._expected = 0
        """Ballot of the member that should lead."""
        self._given_up = -1
        """Highest ballot whose leader had enough time to decide the slot."""
        self._timed = 0
        """Ballot whose time to decide the slot is running."""
        self._patience = 1.0
        """Factor on the time that the next leader gets."""
        # The step of the last plan, as its place in the round, and how often the slot's leaders have got more time.
        self._planned = 0
        self._extensions = 0

    def decided(self, change: DecisionChange) -> None:
        """Reset the ballots and the patience, since the next slot has a leader of its own."""
        self._expected = 0
        self._given_up = -1
        self._patience = 1.0
        self._planned = self._extensions = 0
        self._context.timeouts.done(self._context.now, ("slot",))

    def slot_begun(self) -> None:
        """Wait for the slot's leader."""
        self._context.timeouts.cancel(("leader",))
        self.watch()
        self._await_decision()

    def _await_decision(self) -> None:
        """Start the leader's deadline if voters may lie: then even a leader that is not silent must decide in time."""
        context = self._context
        self._timed = context.paxos.promised
        if context.view.tolerated and context.paxos.is_voter:
            text = f"step {context.step}: {context.named(context.leader.peer_id)} has decided nothing"
            context.timeouts.start(context.now, ("slot",), "slot", text, times=self._patience)

    def planned(self) -> None:
        """Restart the leader's deadline when a plan begins another step of a round. With local steps it is per step."""
        context = self._context
        if context.plan.first_index is None:
            return
        place = context.plan.first_index // context.setup.num_microbatches
        if place != self._planned and self._extensions < TURNS * context.setup.rounds.length(context.step):
            self._planned = place
            self._extensions = self._extensions + 1
            context.timeouts.restart(context.now, ("slot",))

    @on_timer("slot")
    def undecided(self, timer: str, text: str) -> None:
        """Let others lead, since the slot has missed its deadline, and give each leader twice the time of the last.

        A leader or candidate keeps its ballot until others replace it. Otherwise it would stay ahead of them for ever.
        """
        paxos = self._context.paxos
        self._patience *= 2
        if self._leader.phase is not LeaderPhase.IDLE:
            paxos.allow_successors()
        else:
            self._given_up = paxos.promised
            self.replace_leader()
        self._await_decision()

    def peer_lost(self, peer: str) -> None:
        """Check the leader if it is the lost peer."""
        if peer == self._context.leader.peer_id:
            self.watch()

    def follower_lost(self) -> None:
        """Let others do the work of a voter that has gone on to a higher ballot alone, and so ignores this leader."""
        self._leader.peers_changed()

    def restarted(self, peer: str) -> None:
        """Review the quorum and the leader after a participant has restarted, and so has lost any vote."""
        self._quorum.review()
        if peer == self._context.leader.peer_id:
            self.watch()

    @on_message(RemoveVoters)
    def remove_voters(self, peer: str, message: RemoveVoters) -> None:
        """Follow the owner's removal of voters. The remaining voters decide the slot, under another leader."""
        if self._quorum.remove_voters(message):
            self._leader.stop()
            self.replace_leader()
            self._quorum.review()

    def watch(self) -> None:
        """Restart the timeout of the leader, or replace it immediately if it is dead.

        An unreachable leader gets the full timeout, as others may reach it: members that keep replacing each other as
        leader make no progress.
        """
        context = self._context
        paxos = self._context.paxos
        # This member was leading, but has since promised a higher ballot to another one.
        if paxos.proposer is None and self._leader.phase is not LeaderPhase.IDLE:
            self._leader.stop()
        # A member outside the committee only waits, and then calls `_ask_others`.
        if paxos.is_admitted and not paxos.is_voter and not context.finished:
            context.timeouts.after(context.now, ("leader",), LEADER_HEARTBEATS * context.setup.heartbeat_s, "")
        if not paxos.is_voter or context.finished or paxos.promised <= self._given_up:
            return
        if paxos.promised > self._timed:  # the followers of a leader give it up at the same time, as in PBFT
            self._await_decision()
        leader = paxos.leader.peer_id
        if leader == context.me.peer_id:
            context.timeouts.cancel(("leader",))
        elif context.view.number == 0 or (
            leader not in context.peers.gone and leader not in context.restarted_voters()
        ):
            text = f"step {context.step}: its leader {context.named(leader)} is silent"
            self._expected = paxos.promised
            context.timeouts.after(
                context.now, ("leader",), LEADER_HEARTBEATS * context.setup.heartbeat_s, text, leader
            )
        else:
            self._replace(paxos.promised)

    @on_timer("leader")
    def overdue(self, timer: str, text: str) -> None:
        """Replace a silent leader or, without a vote, ask other members for decisions."""
        if self._context.paxos.is_admitted and not self._context.paxos.is_voter:
            self._ask_others()
        else:
            self.replace_leader()

    def _ask_others(self) -> None:
        """Without a vote, keep up with the run through others. Each member asks other ones, so no voter is flooded."""
        context = self._context
        peers = sorted(context.view.peers & context.peers.reachable)
        own = peers.index(context.me.peer_id)
        # Among n peers, ask those at the distances 1, n^(1/3) and n^(2/3). A distance of n would be this member.
        distances = {round(len(peers) ** (power / CONTACTS)) for power in range(CONTACTS)} - {len(peers)}
        for distance in sorted(distances):
            context.send(peers[(own + distance) % len(peers)], DecisionRequest(context.decision.slot))
        context.timeouts.after(context.now, ("leader",), SUCCESSOR_HEARTBEATS * context.setup.heartbeat_s, "")

    def replace_leader(self) -> None:
        """Let the next member in turn lead."""
        self._replace(max(self._expected, self._context.paxos.promised))

    def _replace(self, above: int) -> None:
        """Lead if this member owns the next ballot, else wait for its owner."""
        context = self._context
        paxos = self._context.paxos
        if not paxos.is_voter or context.finished:
            return
        ballot = self._expected = paxos.next_ballot(above, context.peers.reachable - context.restarted_voters())
        paxos.allow_successors(ballot)
        successor = context.view.ballot_owner(paxos.slot, ballot).peer_id
        timeout_s = LEADER_HEARTBEATS * context.setup.heartbeat_s
        if successor == context.me.peer_id and context.now - self._leader.stepped_down_at < timeout_s:
            self._expected = above  # this member has just stepped down, so another one gets the time to begin
            context.timeouts.after(context.now, ("leader",), timeout_s, "")
        elif successor == context.me.peer_id:
            context.timeouts.cancel(("leader",))
            self._leader.begin_slot(ballot)
        else:
            seconds = SUCCESSOR_HEARTBEATS * context.setup.heartbeat_s
            if ballot >= len(context.view.members):  # every member has had a turn
                seconds *= 1 + self._spread(ballot)
            context.timeouts.after(context.now, ("leader",), seconds, "", successor)

    def _spread(self, ballot: int) -> float:
        """Return a number from 0 to 1 that differs between members and ballots.

        Members that reach different others may keep taking over at the same time. With different timeouts, one that can
        lead is eventually the only one that does, as with Raft's randomized election timeouts.
        """
        return zlib.crc32(f"{self._context.me.peer_id}/{ballot}".encode()) / 2**32
