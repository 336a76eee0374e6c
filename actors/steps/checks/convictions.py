"""Brings evidence to a decision, also if the accused member leads, and does the same for the owner's pardons.

The voters decide on a signed pardon between two rounds. The old evidence is then void, but new wrong work convicts the
member again.
"""

from __future__ import annotations

from actors.run_events.checks import MemberConvicted, MemberPardoned
from actors.steps.checks.messages import Accusation
from actors.steps.consensus.evidence import Evidence
from actors.steps.consensus.membership_messages import GrantPardon
from actors.steps.consensus.pardon import Pardon
from actors.steps.member.leader import Leader
from actors.steps.member.leader_election import LeaderElection
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.pardons import is_valid
from actors.steps.shared.part import Part, on_message, on_timer
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.verdict import grounds, proves


class Convictions(Part):
    """Keeps evidence until a decision has it. Voters accept nothing more from a member against which they have any.

    Args:
        context: shared state.
        leader: proposes the conviction.
        election: replaces a leader that is accused.
    """

    def __init__(self, context: StepContext, leader: Leader, election: LeaderElection) -> None:
        super().__init__(context)
        self._leader = leader
        self._election = election
        self.evidence: dict[str, Evidence] = {}
        """Participants whose work is proven wrong, and that no decision has convicted yet."""
        self.pardon: Pardon | None = None
        """The owner's pardon that no decision has granted yet."""
        self._own: set[str] = set()
        """Members against which this one has collected the evidence."""

    def accuse(self, evidence: Evidence) -> None:
        """Take valid evidence that this participant has collected."""
        if evidence.peer not in self.evidence:
            self._own.add(evidence.peer)
            self._context.send(self._context.me.peer_id, Accusation(evidence))

    @on_message(Accusation)
    def accused(self, peer: str, message: Accusation) -> None:
        """Take evidence if it convicts."""
        context = self._context
        evidence = message.evidence
        if evidence.peer in self.evidence:
            return
        if not proves(context.proofs, context.decision, evidence):
            context.ignore("evidence that convicts nobody")
            return
        self.evidence[evidence.peer] = evidence
        self.press()

    @on_timer("evidence")
    def press(self, timer: str = "", text: str = "") -> None:
        """Tell those who decide, again after each heartbeat, and see to it that the leader can act."""
        context = self._context
        me = self._context.me.peer_id
        if not self.evidence:
            return
        context.timeouts.after(context.now, ("evidence",), context.setup.heartbeat_s, "")
        for accused, evidence in self.evidence.items():
            voters = {one.peer_id for one in context.view.voting} if accused in self._own else set()
            for peer in sorted((voters | {context.leader.peer_id}) & context.peers.reachable - {me}):
                context.send(peer, Accusation(evidence))
        if context.leader.peer_id not in self.evidence:
            self._leader.consider()
        elif context.leader.peer_id == me:
            self._leader.stop()
        else:
            self._election.replace_leader()

    @on_message(GrantPardon)
    def pardoned(self, peer: str, message: GrantPardon) -> None:
        """The owner's participant passes a pardon on to all who may lead."""
        context = self._context
        if not is_valid(context, message.pardon):
            context.ignore("a pardon that is not the owner's, or for no conviction")
            return
        self.pardon = message.pardon
        context.pass_to_voters(peer, message)
        self._leader.consider_soon()

    def decided(self, change: DecisionChange) -> None:
        """Report a conviction, and leave if it is this participant's."""
        context = self._context
        decision = change.decision
        for peer in sorted({*change.before.convicted} - {*decision.convicted}):
            context.notify(MemberPardoned(context.name(peer), peer))
        if self.pardon is not None and not is_valid(context, self.pardon):
            self.pardon = None
        for peer in decision.newly_convicted(change.before):
            context.process.leaving |= peer == context.me.peer_id
            if (member := change.view_before.member(peer)) is not None:
                context.peers.names[peer] = member.name
            for evidence in decision.evidence:  # one that has missed that decision does not know step and grounds
                if evidence.peer == peer:
                    context.notify(MemberConvicted(decision.step, context.name(peer), peer, grounds(evidence)))
        self.evidence = {peer: one for peer, one in self.evidence.items() if proves(context.proofs, decision, one)}
        self._own &= self.evidence.keys()
