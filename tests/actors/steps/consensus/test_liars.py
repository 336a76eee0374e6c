"""One voter that lies: it proposes several decisions with one ballot, votes for all, and invents what it accepted."""

from __future__ import annotations

import random
from collections import defaultdict
from dataclasses import replace

import pytest

from actors.steps.consensus.acceptor_state import Proposal
from actors.steps.consensus.committed_view import CommittedView
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.messages import Accept, Accepted, Endorsed, Prepare, Promise
from actors.steps.consensus.paxos import PaxosInstance
from actors.steps.consensus.proof import DecisionProofs, Proof, ProvenDecision, Vote
from tests.actors.steps.support.builders import decision_of, report_of, voters
from tests.actors.steps.support.signatures import PeerSignatures, proofs_of

TURNS = 60


class Room:
    """Honest voters, and a liar that hears everything and signs anything.

    Args:
        seed: replays everything.
        peers: the voters; the first one lies.
        liars: how many the quorum tolerates.
    """

    def __init__(self, seed: int, peers: str, liars: int) -> None:
        self.rng, self.liar = random.Random(seed), peers[0]
        self.before = decision_of(voters(**dict.fromkeys(peers, 0)), slot=9, liars=liars)
        self.members = {peer: PaxosInstance(peer, 1, self.before) for peer in peers[1:]}
        for one in self.members.values():
            one.ready_for = 1 << 20  # their timeouts have passed
        self.proofs = {peer: proofs_of(peer) for peer in peers}
        self.values = [decision_of(self.before.members, slot=10, step=step, liars=liars) for step in range(3)]
        self.signed: defaultdict[tuple[Vote, int, int], dict[str, bytes]] = defaultdict(dict)
        """Kind of vote, ballot and step of the decision -> who has signed it."""

    @property
    def view(self) -> CommittedView:
        return self.before.view

    def proof(self, vote: Vote, ballot: int, value: Decision) -> Proof | None:
        """What the liar can prove: its own vote is always there."""
        votes = self.signed[vote, ballot, value.step]
        votes[self.liar] = self.proofs[self.liar].sign(self.view, ballot, value, vote)
        proof = self.proofs[self.liar].prove(self.view, ballot, votes)
        return proof if len(votes) >= self.view.quorum else None

    def offer(self, sender: str, to: str, message: Accept) -> None:
        """An honest voter answers as `PaxosAcceptor` does, and all hear it."""
        proven = message.endorsement is None or self.proofs[to].proves(
            self.view, ProvenDecision(message.decision, message.endorsement), Vote.ENDORSE
        )
        answer = self.members[to].on_accept(sender, message) if proven else None
        if isinstance(answer, Accepted | Endorsed):
            vote = Vote.ACCEPT if isinstance(answer, Accepted) else Vote.ENDORSE
            signature = self.proofs[to].sign(self.view, message.ballot, message.decision, vote)
            self.signed[vote, message.ballot, message.decision.step][to] = signature

    def ballot_of(self, peer: str) -> int:
        """A ballot of a member, above what some have promised."""
        ballot = self.rng.choice([one.promised for one in self.members.values()])
        while self.view.ballot_owner(10, ballot).peer_id != peer:
            ballot += 1
        return ballot

    def lie(self) -> None:
        """The liar proposes something to some, with whatever endorsement there is."""
        ballot = self.ballot_of(self.liar)
        for to in self.members:
            value, earlier = self.rng.choice(self.values), self.rng.randint(0, ballot)
            endorsement = self.rng.choice([self.proof(Vote.ENDORSE, at, value) for at in (ballot, earlier)])
            if self.rng.random() < 0.7:
                self.offer(self.liar, to, Accept(10, ballot, value, (), endorsement))

    def lead(self, me: str) -> None:
        """An honest member leads, and some do not hear it."""
        one, ballot = self.members[me], self.ballot_of(me)
        if ballot < one.promised:
            return
        prepare = one.start_prepare(ballot)
        one.on_promise(self.liar, self.invented(ballot))
        for peer, member in self.members.items():
            answer = member.on_prepare(me, prepare, report_of()) if self.rng.random() < 0.8 else None
            if isinstance(answer, Promise):
                one.on_promise(peer, answer)
        if not one.is_leading:
            return
        accept = one.propose(self.rng.choice(self.values))
        for to in self.members:
            if self.rng.random() < 0.8:
                self.offer(me, to, accept)
        endorsement = self.proof(Vote.ENDORSE, ballot, accept.decision)
        if endorsement is not None or not self.view.tolerated:
            for to in self.members:
                if self.rng.random() < 0.8:
                    self.offer(me, to, replace(accept, endorsement=endorsement))

    def invented(self, ballot: int) -> Promise:
        """What the liar says that it has accepted; with liars in mind, it needs a proof."""
        value, at = self.rng.choice(self.values), self.rng.randint(0, max(0, ballot - 1))
        endorsement = self.proof(Vote.ENDORSE, at, value)
        possible = endorsement is not None or not self.view.tolerated
        return Promise(10, ballot, Proposal(at, value, endorsement) if possible else None, report_of())

    def decided(self) -> set[int]:
        """Steps of all decisions that anybody can prove."""
        return {
            value.step
            for vote, ballot, step in list(self.signed)
            for value in self.values
            if vote is Vote.ACCEPT and value.step == step and self.proof(vote, ballot, value) is not None
        }

    def play(self) -> set[int]:
        for _ in range(TURNS):
            if self.rng.random() < 0.5:
                self.lie()
            else:
                self.lead(self.rng.choice(list(self.members)))
        return self.decided()


@pytest.mark.slow
@pytest.mark.parametrize("peers", ["abcd", "abcde", "abcdefg"])
def test_one_liar_cannot_have_two_decisions_proven_if_the_quorum_tolerates_it(peers: str) -> None:
    ended = 0
    for seed in range(150):
        decided = Room(seed, peers, liars=1).play()
        assert len(decided) <= 1, f"seed {seed}"
        ended += bool(decided)
    assert ended > 75, "most come to a decision"


def test_one_liar_can_have_two_decisions_proven_by_majorities() -> None:
    assert any(len(Room(seed, "abcd", liars=0).play()) > 1 for seed in range(20))


def test_a_quorum_of_two_voters_more_than_may_lie_are_in_every_other_one() -> None:
    """Of n voters, two quorums share 2 q - n: one more than may lie, so at least one that is honest."""
    for count in range(1, 30):
        for liars in (0, 1, 2):
            view = CommittedView(1, voters(**{f"p{number}": 0 for number in range(count)}), liars=liars)
            assert 2 * view.quorum - count > view.tolerated
            assert view.quorum <= count - view.tolerated, "the liars can keep silent"
            assert view.tolerated == (liars if count > 3 * liars else 0)


def test_an_acceptor_endorses_one_proposal_per_ballot_also_after_a_restart() -> None:
    room = Room(0, "abcd", liars=1)
    one, (first, second, _) = room.members["b"], room.values
    ballot = room.ballot_of("a")
    assert isinstance(one.on_accept("a", Accept(10, ballot, first)), Endorsed)
    assert one.on_accept("a", Accept(10, ballot, second)) is None
    again = PaxosInstance("b", 1, room.before)
    again.restore(one.acceptor_state(0))
    assert again.on_accept("a", Accept(10, ballot, second)) is None
    assert isinstance(again.on_accept("a", Accept(10, ballot, first)), Endorsed)


def test_a_voter_follows_a_higher_ballot_only_after_its_own_timeouts() -> None:
    one = PaxosInstance("b", 1, Room(0, "abcd", liars=1).before)
    ballot = next(number for number in range(1, 5) if one.view.ballot_owner(10, number).peer_id == "c")
    assert one.on_prepare("c", Prepare(10, ballot, 2), report_of()) is None and not one.accepts_order("c", ballot)
    one.ready_for = ballot
    assert isinstance(one.on_prepare("c", Prepare(10, ballot, 2), report_of()), Promise)


def test_proofs_of_one_run_prove_nothing_in_another() -> None:
    room = Room(0, "abc", liars=0)
    value, view = room.values[0], room.view
    votes = {peer: room.proofs[peer].sign(view, 0, value) for peer in "ab"}
    proven = ProvenDecision(value, room.proofs["a"].prove(view, 0, votes))
    assert room.proofs["c"].proves(view, proven)
    other = DecisionProofs("another run", PeerSignatures("c"), lambda message: True)
    assert not other.proves(view, proven)
