"""Keeps a run able to decide: replaces a leader that has failed, and watches whether a quorum can be reached."""

from __future__ import annotations

import zlib

from actors.run_events.leadership import QuorumLost, QuorumRegained, RemovalRefused, VotersRemoved
from actors.steps.consensus.membership_messages import RemoveVoters
from actors.steps.consensus.messages import DecisionRequest
from actors.steps.consensus.proof import named
from actors.steps.member.leader import Leader
from actors.steps.member.tie_break import has_guests
from actors.steps.rounds.phases import LeaderPhase
from actors.steps.shared.effects import PeerAbsent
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
        """The next slot has another leader."""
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
        """If voters may lie, a leader that decides nothing is replaced, even if it is not silent."""
        context = self._context
        self._timed = context.paxos.promised
        if context.view.tolerated and context.paxos.is_voter:
            text = f"step {context.step}: {context.named(context.leader.peer_id)} has decided nothing"
            context.timeouts.start(context.now, ("slot",), "slot", text, times=self._patience)

    def planned(self) -> None:
        """A plan has come. With local steps, a leader's time is for one step, and begins again with the next."""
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
        """The slot takes longer than ever: let others lead, and give each more time than the one before.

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
        """The leader may be gone."""
        if peer == self._context.leader.peer_id:
            self.watch()

    def follower_lost(self) -> None:
        """A voter has gone on to a higher ballot alone. It ignores this leader's plans, so others must do its work."""
        self._leader.peers_changed()

    def restarted(self, peer: str) -> None:
        """A participant has started another process: if it was a voter, that vote is lost."""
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
        if paxos.proposer is None and self._leader.phase is not LeaderPhase.IDLE:
            self._leader.stop()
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
        """The member that should lead is silent."""
        if self._context.paxos.is_admitted and not self._context.paxos.is_voter:
            self._ask_others()
        else:
            self.replace_leader()

    def _ask_others(self) -> None:
        """Without a vote, keep up with the run through others. Each member asks other ones, so no voter is flooded."""
        context = self._context
        peers = sorted(context.view.peers & context.peers.reachable)
        own = peers.index(context.me.peer_id)
        for distance in sorted({round(len(peers) ** (power / CONTACTS)) for power in range(CONTACTS)} - {len(peers)}):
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
            self._expected = above
            context.timeouts.after(context.now, ("leader",), timeout_s, "")
        elif successor == context.me.peer_id:
            context.timeouts.cancel(("leader",))
            self._leader.begin_slot(ballot)
        else:
            seconds = SUCCESSOR_HEARTBEATS * context.setup.heartbeat_s
            if ballot >= len(context.view.members):
                seconds *= 1 + self._spread(ballot)
            context.timeouts.after(context.now, ("leader",), seconds, "", successor)

    def _spread(self, ballot: int) -> float:
        """Return a number from 0 to 1 that differs between members and ballots.

        Members that reach different others may keep taking over at the same time. With different timeouts, one that can
        lead is eventually the only one that does, as with Raft's randomized election timeouts.
        """
        return zlib.crc32(f"{self._context.me.peer_id}/{ballot}".encode()) / 2**32


# Whether a quorum can be reached, and removal of permanently lost voters by the run's owner.


class Quorum(Part):
    """Watches the voters of the committed view.

    Args:
        context: shared state.
    """

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self.why_missing = ""
        """Why no quorum can be reached; empty while one can."""
        self._early_removal: RemoveVoters | None = None
        """One from a driver, which often hears of a loss a moment before this voter. It holds for this slot."""

    def review(self) -> None:
        """Report when the quorum is lost, for another reason than before, or reached again."""
        context = self._context
        without = context.why_no_quorum() if context.paxos.is_admitted and not context.has_quorum else ""
        if without != self.why_missing and context.view.number > 0:
            self.why_missing = without
            if without:
                if not context.paxos.is_voter:  # it may be the last one that knows the newest decision
                    context.paxos.unsaved = True
                context.notify(QuorumLost(context.me.name, without))
            else:
                context.notify(QuorumRegained(context.me.name))

    def remove_voters(self, message: RemoveVoters) -> bool:
        """Remove lost voters, so that the others form a quorum; returns whether the view has changed."""
        context = self._context
        view = self._context.view
        removed = named(view, message)
        is_outdated = message.view_number != view.number and self._needs_new_removal
        if context.finished or view.number <= 0 or removed <= view.removed or is_outdated:
            context.ignore("a removal of voters for another view, or one that is known")
            return False
        if not context.proofs.owner_signed(message):
            context.notify(RemovalRefused("the run's owner has not signed it"))
            return False
        if why := self._why_needless(removed):
            if context.setup.is_supervised:
                self._early_removal = message
            else:
                context.notify(RemovalRefused(why))
            return False
        context.paxos.remove_voters(view.removed | removed)
        context.proofs.removals += (message,)
        names = tuple(context.name(peer) for peer in sorted(removed) if not view.is_outside_committee(peer))
        context.notify(VotersRemoved(names, context.view.voters))
        context.send_voters(message)  # other members learn of it from the next leader's mandate
        self._repeat_later()
        return True

    def _why_needless(self, removed: frozenset[str]) -> str:
        context = self._context
        if context.has_quorum:
            return "a quorum can be reached"
        answering = sorted(removed - context.lost_votes().keys())
        here = [context.name(peer) for peer in answering if context.view.has_vote(peer)]
        return f"{', '.join(here)} can be reached" if here else ""

    @property
    def _needs_new_removal(self) -> bool:
        """A driver's removal for an earlier view may have counted on Ray's head, which a guest does not ask."""
        return self._context.setup.is_supervised and has_guests(self._context)

    def _repeat_later(self) -> None:
        context = self._context
        if context.view.removed:
            context.timeouts.after(context.now, ("removal",), context.setup.min_timeout_s, "")

    @on_timer("removal")
    def repeat(self, timer: str, text: str) -> None:
        """Voters refuse a removal until they have noticed all that it names as lost."""
        for removal in self._context.proofs.removals if self._context.view.removed else ():
            self._context.send_voters(removal)
        self._repeat_later()

    def decided(self, change: DecisionChange) -> None:
        """Voters stay removed until a decision takes them out of the view, or a quorum can be reached with them."""
        context = self._context
        view = self._context.view
        before = change.view_before
        self._early_removal = None
        stay = {peer for peer in before.removed if view.member(peer) and view.member(peer) == before.member(peer)}
        if not context.has_quorum and (view.number == before.number or not self._needs_new_removal):
            context.paxos.remove_voters(frozenset(stay))
        if not context.view.removed:
            context.proofs.removals = ()

    def slot_begun(self) -> None:
        """Another view may have a quorum, or not."""
        self.review()
        self._repeat_later()

    def peer_lost(self, peer: str) -> None:
        """Review the quorum, which may now lack the lost peer's vote."""
        self.review()
        if self._early_removal is not None:
            self._context.send(self._context.me.peer_id, self._early_removal)
            self._early_removal = None

    def vote_resumed(self) -> None:
        """There may be a quorum with it."""
        self.review()

    def peer_up(self, peer: str) -> None:
        """Send a peer that is back any removal of voters that it may have missed, and review the quorum."""
        for removal in self._context.proofs.removals if self._context.view.removed else ():
            self._context.greet(peer, removal)
        self.review()


# Voters that the mesh may not know, and would therefore never declare dead.
#
# The committed view survives a restart, and the gossip view does not. If a voter is lost while the others restart, no
# member of the new mesh has heard of it. Without a deadline, the run would wait for its parameters for ever.


class AbsentVoters(Part):
    """Asks the mesh about each voter that has been unreachable for long, and is not declared dead."""

    def slot_begun(self) -> None:
        """The view may have new members."""
        for peer in sorted(self._context.view.peers - self._context.peers.reachable):
            self._watch(peer)

    def peer_lost(self, peer: str) -> None:
        """The time of a voter begins."""
        self._watch(peer)

    def peer_up(self, peer: str) -> None:
        """The mesh knows this peer."""
        self._context.timeouts.cancel(("absent", peer))

    @on_timer("absent")
    def overdue(self, timer: str, peer: str, text: str) -> None:
        """Ask now, and again later: the mesh may still forget a peer that it knows."""
        if self._is_absent(peer):
            self._context.out.append(PeerAbsent(peer, self._timeout_s))
            self._watch(peer)

    @property
    def _timeout_s(self) -> float:
        return self._context.absence.voter_timeouts * self._context.setup.min_timeout_s

    def _is_absent(self, peer: str) -> bool:
        """Whether a member is neither reachable nor known to be gone.

        Before the first decision, the founders of a run are awaited for as long as they need.
        """
        peers = self._context.peers
        view = self._context.view
        return not (peer in peers.reachable or peer in peers.gone) and view.number > 0 and view.member(peer) is not None

    def _watch(self, peer: str) -> None:
        context = self._context
        if self._is_absent(peer) and not context.timeouts.is_running(("absent", peer)):
            context.timeouts.after(context.now, ("absent", peer), self._timeout_s, "")
