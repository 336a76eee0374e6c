"""Voting on what a slot's leader proposes: the acceptor of Paxos phases 1 and 2.

A leader first sends `Prepare` (phase 1). A voter answers with a `Promise` to ignore lower ballots, and names any
proposal that it has already accepted. The leader then sends `Accept` with its proposal (phase 2), which is decided once
a quorum answers `Accepted`. `view.tolerated` is the number of voters that may lie. If it is above 0, a quorum must
first *endorse* a proposal, and `ProposalCheck` also compares it with what this voter knows.

In a large run only a *committee* of the members votes. The other members get `Prepare` too, but follow a new leader
only if it shows a *mandate*: the signed promises of a quorum.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from actors.run_events.leadership import ProposalRefused
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.messages import Accept, Accepted, BallotRejected, Endorsed, Prepare, Promise
from actors.steps.consensus.planned_route import RouteTable
from actors.steps.consensus.proof import ProvenDecision, Vote
from actors.steps.consensus.timeline import rollback_error
from actors.steps.member.leader_election import LeaderElection
from actors.steps.member.proposal_check import ProposalCheck
from actors.steps.member.self_report import SelfReport
from actors.steps.shared.equivocations import newest, removals_error, see
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.pardons import pardons_error
from actors.steps.shared.part import Part, on_message
from actors.steps.shared.stage_assignment import (
    assignments_error,
    groups_error,
    has_no_limit,
    tickets_error,
)
from actors.steps.shared.steering_rules import changes_error
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.verdict import convictions_error


class PaxosAcceptor(Part):
    """This member's vote: promises to follow a leader, and accepts or refuses what that leader proposes.

    The dispatcher gives it `Prepare` and `Accept` messages of the present slot. Beyond the rules of Paxos, it checks a
    proposal against the last decision (`_PROPOSAL_RULES`). A forbidden proposal gets no answer, and the user is told
    why, once.

    Promises and votes are kept in `context.paxos`. `StepProtocol.handle` saves them before the answer is sent, so a
    voter keeps its word after a restart.

    Args:
        context: shared state; its Paxos instance holds the votes.
        election: waits for a leader that this member has promised to follow.
        self_report: a promise carries the member's report.
        check: of what leaders propose.
    """

    def __init__(
        self, context: StepContext, election: LeaderElection, self_report: SelfReport, check: ProposalCheck
    ) -> None:
        super().__init__(context)
        self._election = election
        self._self_report = self_report
        self._check = check
        self._refused: set[tuple[str, str]] = set()
        """Leaders whose proposals were refused in this slot, and why."""

    def decided(self, change: DecisionChange) -> None:
        """Forget the proposals that were seen for the decided slot."""
        self._context.proposals.clear()

    def slot_begun(self) -> None:
        """Forget the refusals of the last slot."""
        self._refused.clear()
        self._check.slot_begun()

    @on_message(Prepare)
    def prepare(self, peer: str, message: Prepare) -> None:
        """Answer a member that wants to lead the slot: promise to follow it, or reject its ballot."""
        context = self._context
        paxos = self._context.paxos
        needs_mandate = paxos.needs_mandate(message.ballot)
        # A member without a vote takes no part in the election. It follows whoever shows a quorum's signed promises.
        if needs_mandate and not paxos.is_voter:
            if message.mandate is None or not context.proofs.is_mandate(
                context.view, message.slot, message.ballot, message.mandate
            ):
                context.ignore("a leader that no quorum has elected")
                return
            paxos.follow(message.ballot)
        answer = paxos.on_prepare(peer, message, self._self_report.report())
        if isinstance(answer, Promise) and needs_mandate and paxos.is_voter:
            answer = replace(answer, signature=context.proofs.sign_promise(context.view, message.slot, message.ballot))
        if isinstance(answer, Promise) and answer.accepted is not None:
            # The leader has to repeat the accepted proposal, so it needs no routes. The proposal and the routes
            # together might not fit into a message.
            answer = replace(answer, report=replace(answer.report, last_plan=(0, 0, 0), routes=RouteTable()))
        # Pass on the newest signed proposal seen here. Two different ones of the same ballot prove a lying leader.
        if isinstance(answer, Promise):
            answer = replace(answer, seen=newest(self._context))
        self._answer(peer, answer)

    @on_message(Accept)
    def accept(self, peer: str, message: Accept) -> None:
        """Check the leader's proposal, and answer with a signed vote unless a rule or a higher promise forbids that."""
        context = self._context
        signed = message.signed
        if context.view.is_outside_committee(peer) or context.view.is_outside_committee(context.me.peer_id):
            context.ignore("a proposal from or to a member without a vote")
            return
        if context.view.tolerated and peer != context.me.peer_id:
            wanted = (message.ballot, message.decision.digest)
            if signed is None or (signed.ballot, signed.digest) != wanted or not see(context, signed):
                context.ignore("a proposal that its leader has not signed")
                return
        # An outdated ballot is not checked, since `on_accept` rejects it below.
        if message.ballot >= context.paxos.promised and (wrong := self._forbids(peer, message)):
            if (peer, wrong) not in self._refused:
                context.notify(ProposalRefused(context.named(peer), wrong))
            self._refused.add((peer, wrong))
            return
        answer = context.paxos.on_accept(peer, message)
        if isinstance(answer, Accepted | Endorsed):
            vote = Vote.ACCEPT if isinstance(answer, Accepted) else Vote.ENDORSE
            signature = context.proofs.sign(context.view, message.ballot, message.decision, vote)
            answer = replace(answer, signature=signature)
        self._answer(peer, answer)

    @on_message(BallotRejected)
    def rejected(self, peer: str, message: BallotRejected) -> None:
        """Note that a member has promised a higher ballot to another leader, and so no longer follows this one."""
        paxos = self._context.paxos
        was_ahead = peer in paxos.voters_ahead
        paxos.on_rejected(peer, message)
        self._election.watch()
        if peer in paxos.voters_ahead and not was_ahead:
            self._election.follower_lost()

    def _answer(self, peer: str, answer: Promise | Accepted | Endorsed | BallotRejected | None) -> None:
        if isinstance(answer, Promise | Accepted | Endorsed) and peer != self._context.me.peer_id:
            self._election.watch()
        if answer is not None:
            self._context.send(peer, answer)

    def _forbids(self, peer: str, message: Accept) -> str:
        """Return why this member does not accept a proposal; empty if it does."""
        context = self._context
        decision = message.decision
        if message.endorsement is not None:
            endorsed = ProvenDecision(decision, message.endorsement)
            if not context.proofs.proves(context.view, endorsed, Vote.ENDORSE):
                return "no quorum has endorsed it"
        for rule in _PROPOSAL_RULES:
            if wrong := rule(context, decision):
                return wrong
        # Refusing even an honest proposal loses nothing: the next leader repeats what may have been decided.
        if peer in context.checks.evidence:
            return "the work of its leader is proven wrong"
        # The other checks depend on what this voter happens to know. An endorsement shows that a quorum has made them.
        if message.endorsement is not None:
            return ""
        return self._check.error(peer, decision, message.averages)


def _rollbacks(context: StepContext, proposed: Decision) -> str:
    known = context.decision
    longest = context.setup.rounds.length(max(0, known.step))
    return rollback_error(known.rollbacks, known.step, proposed.rollbacks, proposed.step, longest)


def _assignments(context: StepContext, proposed: Decision) -> str:
    limits = not has_no_limit(context.setup, proposed)
    return assignments_error(context.setup, context.decision.assignments, proposed.assignments, limits=limits)


def _tickets(context: StepContext, proposed: Decision) -> str:
    return tickets_error(context.decision.tickets, proposed.tickets)


def _groups(context: StepContext, proposed: Decision) -> str:
    return groups_error(context.setup, context.decision, proposed)


def _removals(context: StepContext, proposed: Decision) -> str:
    members = [member.peer_id for member in proposed.members]
    return removals_error(context, context.decision.liars_removed, proposed.liars_removed, members)


def _convictions(context: StepContext, proposed: Decision) -> str:
    return convictions_error(context.proofs, context.decision, proposed)


_PROPOSAL_RULES: tuple[Callable[[StepContext, Decision], str], ...] = (
    _rollbacks,  # else a leader could skip steps, or discard committed ones without a trace
    _assignments,  # else one member could collect every stage, and so the whole model
    _tickets,  # else one ticket could bring in many keys, each with a stage and a vote
    _groups,  # else the machines of one site could together collect more than its share
    _removals,  # else a leader could expel an honest voter as a liar, or bring a proven liar back
    _convictions,  # else a leader could expel a member without evidence, or forget a conviction
    pardons_error,  # else a leader could readmit a convicted member without the owner
    changes_error,  # else a leader could change settings or skip samples without the owner
)
"""What every proposal must keep, also one that a quorum has endorsed. Each rule returns what is wrong, or nothing."""
