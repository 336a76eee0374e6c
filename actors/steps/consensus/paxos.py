"""Acceptor and proposer of one voter: single-decree Paxos (Lamport 1998) for one slot after the other.

Safety depends on this module only. A ballot has one owner, who proposes one decision with it. An acceptor keeps its
promises. A proposer repeats the accepted proposal with the highest ballot among a quorum's promises. A decision is what
a quorum has accepted. Only the generation that the view names may vote: a process that has lost its acceptor state is
another generation.

"Voters may lie" means that the view tolerates Byzantine voters (`view.tolerated` > 0). A proposal is then *endorsed* by
a quorum before it is accepted:
- An acceptor endorses one proposal per ballot, so a leader cannot have two accepted with the same ballot.
- An acceptor that has accepted a proposal endorses another only if a quorum has endorsed the other with a later ballot.
- An acceptor follows a higher ballot only after its own timeouts, so that one voter cannot replace a working leader.

A member outside of the committee promises and accepts nothing that counts. It follows ballot 0, and a higher one only
when it is shown the promises of a quorum.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from actors.steps.consensus.acceptor_state import AcceptorState, Proposal
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision, MemberReport
from actors.steps.consensus.messages import Accept, Accepted, BallotRejected, Endorsed, Prepare, Promise
from actors.steps.consensus.proof import Proof

MAX_BALLOTS = 1 << 48
"""Ballots of one slot. Higher ones are refused, as a wrong one would keep all members from leading."""


@dataclass
class ProposerState:
    """An attempt to lead the slot with one ballot."""

    ballot: int
    promises: dict[str, Promise] = field(default_factory=dict)
    proposal: Decision | None = None
    endorsement: Proof | None = None
    """A quorum has endorsed the proposal, with this ballot or with an earlier one."""
    endorsed_by: dict[str, bytes] = field(default_factory=dict)
    """Acceptor -> signature of its endorsement."""
    accepted_by: dict[str, bytes] = field(default_factory=dict)
    """Acceptor -> signature of its vote."""


class PaxosInstance:
    """One participant's acceptor and proposer for the slot after the newest decision.

    It sends and stores nothing itself. The caller passes the returned messages on, and writes `acceptor_state` to disk
    before an answer leaves. A slot takes these calls:

        leader           each voter
        start_prepare    on_prepare    phase 1, which ballot 0 skips after view 0
        on_promise
        propose          on_accept     phase 2; if voters may lie, this returns `Endorsed`,
        on_endorsed      on_accept     and `Accept` is sent again with a quorum's endorsements
        on_accepted      on_decided    the leader calls `on_decided`, too

    Args:
        me: peer id of this participant.
        generation: of this participant.
        decision: the newest one that is known.
    """

    def __init__(self, me: str, generation: int, decision: Decision) -> None:
        self._me = me
        self._generation = generation
        self.decision = decision
        self.view = decision.view
        self.unsaved = False
        """Whether a proposal was accepted that is not on disk yet, even if that has already decided its slot."""
        self._begin()

    def _begin(self) -> None:
        self.promised = 0
        """The highest ballot that was promised; its owner leads."""
        self._accepted: Proposal | None = None
        self._endorsed = (-1, b"")
        """Ballot and digest of the proposal that was endorsed last."""
        self._rejected_by: dict[str, int] = {}
        """Voter -> the higher ballot that it has promised."""
        self.ready_for = 0
        """If voters may lie: the highest ballot that this acceptor's own timeouts allow it to follow."""
        self.proposer: ProposerState | None = None

    def restore(self, vote: AcceptorState) -> None:
        """Continue with the acceptor state of an earlier process of the same generation."""
        if vote.slot == self.slot:
            self.promised = vote.promised
            self._accepted = vote.accepted
            self._endorsed = vote.endorsed
            self.remove_voters(frozenset(vote.removed))

    def resume_as(self, generation: int) -> None:
        """Go on as another generation: an earlier one of which this process has a copy, or a new one."""
        self._generation = generation
        self.unsaved = True

    def acceptor_state(self, restart_count: int) -> AcceptorState:
        """Return what has to be on disk before an answer is sent."""
        return AcceptorState(
            self._generation,
            restart_count,
            self.slot,
            self.promised,
            self._accepted,
            self.decision,
            self.removed,
            self._endorsed,
        )

    @property
    def unsaved_state(self) -> tuple[object, ...] | None:
        """A value that changes with every promise and accepted proposal; None in view 0, and for a non-member."""
        view = self.view
        if view.number == 0 or not view.is_admitted(self._me, self._generation):
            return None
        accepted = self._accepted
        return self.decision.slot, self.promised, accepted.ballot if accepted is not None else None, view.removed

    @property
    def has_promised(self) -> bool:
        """Whether anything was promised or accepted in this slot."""
        return self.promised > 0 or self._accepted is not None

    @property
    def slot(self) -> int:
        """The slot that is to be decided."""
        return self.decision.slot + 1

    @property
    def is_voter(self) -> bool:
        """Whether this generation may vote."""
        return self.view.is_voter(self._me, self._generation)

    @property
    def is_admitted(self) -> bool:
        """Whether this generation is a member, with or without a vote."""
        return self.view.is_admitted(self._me, self._generation)

    @property
    def leader(self) -> Voter:
        """The owner of the highest promised ballot."""
        return self.view.ballot_owner(self.slot, self.promised)

    @property
    def is_leading(self) -> bool:
        """Whether this member leads and may propose."""
        proposer = self.proposer
        return proposer is not None and proposer.ballot == self.promised and self.has_quorum_of_promises

    @property
    def has_quorum_of_promises(self) -> bool:
        """Whether phase 1 is complete for this member's ballot.

        Ballot 0 needs no phase 1, as there is no lower one. In view 0 it is needed to learn the members' generations.
        """
        proposer = self.proposer
        if proposer is None:
            return False
        return (proposer.ballot == 0 and self.view.number > 0) or len(proposer.promises) >= self.view.quorum

    def on_decided(self, decision: Decision) -> bool:
        """Learn a decision, and begin the next slot; returns whether it was newer than the one known."""
        if decision.slot <= self.decision.slot:
            return False
        decision.follow(self.decision)
        self.decision = decision
        self.view = decision.view
        self._begin()
        return True

    def remove_voters(self, peers: frozenset[str]) -> None:
        """Replace the set of removed voters: the others decide the slot.

        Answers to this member's ballot were counted with another quorum, so its attempt to lead ends.
        """
        if peers != self.view.removed:
            self.view = replace(self.view, removed=peers)
            self.proposer = None

    @property
    def removed(self) -> tuple[str, ...]:
        """Removed voters, ordered by peer id."""
        return tuple(sorted(self.view.removed))

    # Acceptor

    def on_prepare(self, sender: str, message: Prepare, report: MemberReport) -> Promise | BallotRejected | None:
        """Promise to follow a ballot, or reject it; None if the sender does not own it or has another view."""
        if not self._may_ask(sender, message) or message.view_number != self.view.number:
            return None
        if message.ballot < self.promised:
            return BallotRejected(self.slot, self.promised)
        self._promise(message.ballot)
        return Promise(self.slot, message.ballot, self._accepted, report)

    def on_accept(self, sender: str, message: Accept) -> Accepted | Endorsed | BallotRejected | None:
        """Accept or endorse a proposal, or reject it; None if the sender does not own the ballot, or lies."""
        if not self.is_voter or not self._may_ask(sender, message) or message.decision.slot != self.slot:
            return None
        if message.ballot < self.promised:
            return BallotRejected(self.slot, self.promised)
        endorsed = message.endorsement is not None and message.endorsement.ballot == message.ballot
        if self.view.tolerated and not endorsed:
            return self._endorse(message)
        accepted = self._accepted
        if accepted is not None and accepted.ballot == message.ballot and accepted.decision != message.decision:
            return None
        self._promise(message.ballot)
        self._accepted = Proposal(message.ballot, message.decision, message.endorsement)
        self.unsaved = True
        return Accepted(self.slot, message.ballot, self._generation)

    def _endorse(self, message: Accept) -> Endorsed | None:
        """Endorse a proposal, unless this acceptor is bound to another one."""
        accepted = self._accepted
        digest = message.decision.digest
        if self._endorsed[0] == message.ballot and self._endorsed[1] != digest:
            return None
        if accepted is not None and accepted.decision.digest != digest:
            earlier = message.endorsement.ballot if message.endorsement is not None else -1
            if earlier <= accepted.ballot:
                return None
        self._promise(message.ballot)
        self._endorsed = (message.ballot, digest)
        self.unsaved = True
        return Endorsed(self.slot, message.ballot, self._generation)

    def _may_ask(self, sender: str, message: Prepare | Accept) -> bool:
        """Whether the sender owns the ballot, and computes the quorum without the same voters."""
        return self._owns(sender, message.ballot) and (not self.is_voter or message.removed == self.removed)

    def _owns(self, sender: str, ballot: int) -> bool:
        """Whether the sender owns this ballot, and this participant may follow it."""
        if not (self.is_admitted and 0 <= ballot < MAX_BALLOTS):
            return False
        if not self.is_voter:
            # A member without a vote moves to a higher ballot only when it is shown a quorum's promises (`follow`).
            possible = ballot <= self.promised
        elif self.view.is_outside_committee(sender):
            possible = False
        else:
            # If voters may lie, another voter's higher ballot has to wait for this acceptor's own timeouts.
            possible = not self.view.tolerated or sender == self._me or ballot <= max(self.promised, self.ready_for)
        return possible and self.view.ballot_owner(self.slot, ballot).peer_id == sender

    def allow_successors(self, ballot: int = 0) -> None:
        """Be ready to follow this ballot, and the next one of each member, which may have begun ahead of its turn.

        The owner of the present ballot is not among them: a liar cannot succeed itself.
        """
        self.ready_for = max(self.ready_for, ballot, self.promised + len(self.view.members) - 1)

    def needs_mandate(self, ballot: int) -> bool:
        """Whether members without a vote follow this ballot only when shown a *mandate*: a quorum's promises.

        In view 0 that includes ballot 0, where the promises show that all mean the same view.
        """
        return bool(self.view.committee) and (ballot > 0 or self.view.number == 0)

    def follow(self, ballot: int) -> None:
        """Follow a ballot that a quorum has promised to follow."""
        self._promise(ballot)

    def _promise(self, ballot: int) -> None:
        self.promised = max(self.promised, ballot)
        if self.proposer is not None and self.proposer.ballot < self.promised:
            self.proposer = None

    def accepts_order(self, sender: str, ballot: int) -> bool:
        """Whether to follow an order with this ballot. A higher one than promised counts as a promise."""
        if not self._owns(sender, ballot) or ballot < self.promised:
            return False
        self._promise(ballot)
        return True

    def on_rejected(self, sender: str, message: BallotRejected) -> None:
        """Note that a voter has promised a higher ballot, and follow it once more than `view.tolerated` have."""
        if self.proposer is None or not 0 <= message.ballot < MAX_BALLOTS or self.view.member(sender) is None:
            return
        # Removed voters may have elected a leader of which only members without a vote know.
        if self.view.is_outside_committee(sender) and not self.view.removed:
            return
        self._rejected_by[sender] = message.ballot
        ballots = sorted(self._rejected_by.values(), reverse=True)
        if len(ballots) > self.view.tolerated:
            self._promise(ballots[self.view.tolerated])

    @property
    def voters_ahead(self) -> set[str]:
        """The voters that have rejected this member's ballot for a higher one, but are too few to be believed."""
        return {peer for peer, ballot in self._rejected_by.items() if ballot > self.promised}

    # Proposer

    def start_prepare(self, ballot: int) -> Prepare:
        """Begin phase 1 with a ballot of this member, at least as high as the promised one."""
        assert self.view.ballot_owner(self.slot, ballot).peer_id == self._me and ballot >= self.promised
        if self.proposer is None or self.proposer.ballot != ballot:
            self.proposer = ProposerState(ballot)
        self._promise(ballot)
        return Prepare(self.slot, ballot, self.view.number, self.removed)

    def on_promise(self, sender: str, message: Promise) -> bool:
        """Count a promise; returns whether it completes the quorum."""
        proposer = self.proposer
        if proposer is None or message.ballot != proposer.ballot or sender in proposer.promises:
            return False
        if not self.view.is_voter(sender, message.report.generation):
            return False
        proposer.promises[sender] = message
        return len(proposer.promises) == self.view.quorum

    def highest_accepted(self) -> Decision | None:
        """Return the decision that has to be proposed again: the accepted one with the highest ballot, if any."""
        highest = self._highest()
        return highest.decision if highest is not None else None

    def _highest(self) -> Proposal | None:
        promises = self.proposer.promises.values() if self.proposer is not None else ()
        accepted = [promise.accepted for promise in promises if promise.accepted is not None]
        return max(accepted, key=lambda proposal: proposal.ballot, default=None)

    def propose(self, decision: Decision) -> Accept:
        """Begin phase 2. A ballot proposes one decision only: later calls repeat the first."""
        proposer = self.proposer
        assert proposer is not None and self.has_quorum_of_promises
        if proposer.proposal is None:
            highest = self._highest()
            proposer.proposal = highest.decision if highest is not None else decision
            proposer.proposal.follow(self.decision)
            proposer.endorsement = highest.endorsement if highest is not None else None
        return Accept(self.slot, proposer.ballot, proposer.proposal, self.removed, proposer.endorsement)

    def on_endorsed(self, sender: str, message: Endorsed) -> bool:
        """Count an endorsement; returns whether it completes the quorum."""
        proposer = self.proposer
        if proposer is None or message.ballot != proposer.ballot or proposer.proposal is None:
            return False
        if sender in proposer.endorsed_by or not self.view.is_voter(sender, message.generation):
            return False
        proposer.endorsed_by[sender] = message.signature
        return len(proposer.endorsed_by) == self.view.quorum

    def on_accepted(self, sender: str, message: Accepted) -> Decision | None:
        """Count an acceptor that has accepted; returns the decision once a quorum has."""
        proposer = self.proposer
        if proposer is None or message.ballot != proposer.ballot or proposer.proposal is None:
            return None
        if not self.view.is_voter(sender, message.generation):
            return None
        proposer.accepted_by[sender] = message.signature
        return proposer.proposal if len(proposer.accepted_by) >= self.view.quorum else None

    def next_ballot(self, above: int, reachable: set[str]) -> int:
        """Return the lowest ballot above another one whose owner votes and can be reached."""
        for ballot in range(above + 1, above + 1 + len(self.view.members)):
            owner = self.view.ballot_owner(self.slot, ballot).peer_id
            if owner in reachable and self.view.has_vote(owner):
                return ballot
        return above + 1
