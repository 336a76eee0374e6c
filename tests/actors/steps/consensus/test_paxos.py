"""Proposers and acceptors together: promises are kept, accepted proposals are repeated."""

from __future__ import annotations

from actors.steps.consensus.acceptor_state import Proposal
from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.consensus.decision import Decision, MemberReport
from actors.steps.consensus.messages import Accept, Accepted, BallotRejected, Endorsed, Prepare, Promise
from actors.steps.consensus.paxos import PaxosInstance

MEMBERS = tuple(Voter(f"p{number}", 1, f"n{number}", 0) for number in range(3))
REPORT = MemberReport(1, 0, {}, 0.0, True, "same")


def member(number: int) -> PaxosInstance:
    return PaxosInstance(f"p{number}", 1, Decision(4, 1, MEMBERS, 0))


def owner(ballot: int) -> str:
    return CommittedView(1, MEMBERS).ballot_owner(5, ballot).peer_id


def value(step: int) -> Decision:
    return Decision(5, 1, MEMBERS, step)


def test_a_promise_is_kept() -> None:
    one = member(0)
    assert isinstance(one.on_prepare(owner(2), Prepare(5, 2, 1), REPORT), Promise)
    assert one.on_accept(owner(0), Accept(5, 0, value(1))) == BallotRejected(5, 2)
    assert isinstance(one.on_accept(owner(2), Accept(5, 2, value(1))), Accepted)


def test_a_ballot_belongs_to_its_owner() -> None:
    one = member(0)
    stranger = next(m.peer_id for m in MEMBERS if m.peer_id != owner(1))
    assert one.on_prepare(stranger, Prepare(5, 1, 1), REPORT) is None
    assert one.on_accept(stranger, Accept(5, 1, value(1))) is None
    assert not one.accepts_order(stranger, 1)


def test_a_new_leader_proposes_the_accepted_value_with_the_highest_ballot() -> None:
    ballot = next(b for b in range(2, 5) if owner(b) == "p0")
    leader = member(0)
    leader.start_prepare(ballot)
    old, new = Promise(5, ballot, Proposal(0, value(7)), REPORT), Promise(5, ballot, Proposal(1, value(8)), REPORT)
    leader.on_promise("p1", old)
    leader.on_promise("p2", new)
    assert leader.propose(value(9)).decision == value(8)


def test_an_acceptance_of_another_generation_does_not_count() -> None:
    number = int(owner(0)[1:])
    leader = member(number)
    leader.start_prepare(0)
    leader.propose(value(1))
    others = [m.peer_id for m in MEMBERS if m.peer_id != f"p{number}"]
    assert leader.on_accepted(f"p{number}", Accepted(5, 0, 1)) is None
    assert leader.on_accepted(others[0], Accepted(5, 0, 2)) is None
    assert leader.on_accepted(others[0], Accepted(5, 0, 1)) == value(1)


def test_a_ballot_proposes_once() -> None:
    number = int(owner(0)[1:])
    leader = member(number)
    leader.start_prepare(0)
    assert leader.propose(value(1)) == leader.propose(value(2))


def test_proposers_with_different_removed_voters_do_not_share_acceptors() -> None:
    """A voter that knows of a removal counts another quorum: voters that do not know of it ignore its ballots."""
    one = member(0)
    assert one.on_prepare(owner(2), Prepare(5, 2, 1, ("p9",)), REPORT) is None
    assert one.on_accept(owner(2), Accept(5, 2, value(1), ("p9",))) is None
    one.remove_voters(frozenset(["p2"]))
    assert one.on_prepare(owner(2), Prepare(5, 2, 1), REPORT) is None
    assert isinstance(one.on_prepare(owner(2), Prepare(5, 2, 1, ("p2",)), REPORT), Promise)


def test_promises_before_a_removal_of_voters_do_not_count_after_it() -> None:
    ballot = next(b for b in range(2, 5) if owner(b) == "p0")
    leader = member(0)
    leader.start_prepare(ballot)
    leader.on_promise("p1", Promise(5, ballot, None, REPORT))
    leader.remove_voters(frozenset(["p1"]))
    assert not leader.has_quorum_of_promises and leader.proposer is None


def test_an_unexpected_rejection_changes_nothing() -> None:
    one = member(0)
    one.on_rejected("p1", BallotRejected(5, 7))
    assert one.promised == 0
    ballot = next(b for b in range(2, 5) if owner(b) == "p0")
    one.start_prepare(ballot)
    one.on_rejected("p1", BallotRejected(5, 2**63 - 1))
    assert one.promised == ballot


def test_view_0_needs_all_members() -> None:
    first = CommittedView.first(Voter(m.peer_id, 0, m.name, m.stage) for m in MEMBERS)
    assert first.quorum == 3
    assert CommittedView(1, MEMBERS).quorum == 2


def test_endorsements_count_once_for_each_voter_and_only_for_the_present_proposal() -> None:
    one = member(int(owner(0)[1]))
    assert not one.on_endorsed("p1", Endorsed(5, 0, 1)), "it leads nothing"
    one.start_prepare(0)
    assert one.proposer is not None and not one.on_endorsed("p1", Endorsed(5, 0, 1)), "it has proposed nothing"
    one.proposer.proposal = value(1)
    wrong = [("p1", Endorsed(5, 3, 1)), ("p1", Endorsed(5, 0, 2)), ("stranger", Endorsed(5, 0, 1))]
    assert not any(one.on_endorsed(*given) for given in wrong) and not one.proposer.endorsed_by
    completes = [one.on_endorsed(peer, Endorsed(5, 0, 1)) for peer in ("p1", "p1", "p2", "p2", "p0")]
    assert completes == [False, False, True, False, False]
