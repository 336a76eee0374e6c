"""Gets a member *convicted*, and so barred from the run, once signed evidence proves its work wrong.

`Witness` and `PartAccusations` hand in the evidence. It is sent to the leader and the voters until a decision convicts
the member. If the accused member is the leader, it is replaced first.

The run's owner can lift a conviction with a signed *pardon*, on which the voters decide between two rounds. The old
evidence is then void, but new wrong work convicts the member again.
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
        """Keep evidence if it proves a member wrong, and press for the conviction."""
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
        """Send all evidence to the leader, and own evidence to the voters, too. Repeat that after each heartbeat.

        A leader that is accused itself stops, and the others replace it.
        """
        context = self._context
        me = self._context.me.peer_id
        if not self.evidence:
            return
        context.timeouts.after(context.now, ("evidence",), context.setup.heartbeat_s, "")
        for accused, evidence in self.evidence.items():
            voters = {voter.peer_id for voter in context.view.voting} if accused in self._own else set()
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
        """Keep a valid pardon until it is decided. The owner's participant passes it on to all who may lead."""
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
            for evidence in decision.evidence:  # only the convicting decision has the step and the grounds
                if evidence.peer == peer:
                    context.notify(MemberConvicted(decision.step, context.name(peer), peer, grounds(evidence)))
        self.evidence = {peer: kept for peer, kept in self.evidence.items() if proves(context.proofs, decision, kept)}
        self._own &= self.evidence.keys()
