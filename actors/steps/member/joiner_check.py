"""Comparing a joiner's parameters with those of this replica, before it gets a vote."""

from __future__ import annotations

from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.membership_messages import AdmissionRequest, StateAttestation
from actors.steps.member.leader import Leader
from actors.steps.member.leader_election import LeaderElection
from actors.steps.recovery.transfer_messages import StateMismatch
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.parameter_hashes import has_hash_for_joiner
from actors.steps.shared.part import Part, on_message
from actors.steps.shared.step_state import StepContext


class JoinerCheck(Part):
    """Attests to the leader which joiners of this stage hold the right parameters.

    A joiner's `AdmissionRequest` has the hash of what it holds. As soon as this replica is a member and has the hash of
    the same commit, it compares the two. If they are equal, the leader gets a `StateAttestation`, without which it
    admits nobody to a stage that has a replica. If they differ, the joiner gets a `StateMismatch`, and fetches the
    state again.

    A request about an earlier commit is dropped without an answer, because this replica no longer has that hash.

    Args:
        context: shared state.
        leader: decides about admission, if this participant leads.
        election: has to know of a voter that has lost its vote by a restart.
    """

    def __init__(self, context: StepContext, leader: Leader, election: LeaderElection) -> None:
        super().__init__(context)
        self._leader = leader
        self._election = election
        self._joiners: dict[str, MemberReport] = {}
        """Joiners of this stage that were not compared yet -> their last report."""

    def decided(self, change: DecisionChange) -> None:
        """Forget the joiners after a change of stage, since they cannot be compared with another stage."""
        if change.stage_changed:
            self._joiners.clear()

    def peer_forgotten(self, peer: str) -> None:
        """Drop a joiner's request. It asks again if it returns."""
        self._joiners.pop(peer, None)

    @on_message(AdmissionRequest)
    def requested(self, peer: str, message: AdmissionRequest) -> None:
        """Pass a joiner's request for a vote to the leader, and compare its parameters if it has this stage."""
        context = self._context
        known = context.peers.generations.get(peer, -1)
        if context.absence.is_new_process(message.report.generation, known):
            context.peers.generations[peer] = message.report.generation
            self._election.restarted(peer)
        self._leader.request(peer, message)
        if message.stage == context.me.stage and peer != context.me.peer_id:
            self._joiners[peer] = message.report
            self.parameters_ready()

    def parameters_hashed(self) -> None:
        """Compare the joiners that have been waiting for this replica's hash."""
        self.parameters_ready()

    def parameters_ready(self) -> None:
        """Compare parameters of the same commit: tell the leader if they are equal, else the joiner."""
        context = self._context
        paxos = self._context.paxos
        if not (context.ready and paxos.is_admitted and self._joiners and has_hash_for_joiner(context)):
            return
        for peer, report in list(self._joiners.items()):
            if report.commit > context.held.commit:
                continue  # compared when this replica holds that commit, too
            del self._joiners[peer]
            if report.commit != context.held.commit or not report.parameter_hash:
                continue
            if report.parameter_hash == context.held.parameter_hash:
                attestation = StateAttestation(paxos.slot, paxos.promised, peer, report.generation, context.held.commit)
                context.send(context.leader.peer_id, attestation)
            elif peer in context.peers.reachable:
                context.send(peer, StateMismatch(context.held.commit, report.parameter_hash))
