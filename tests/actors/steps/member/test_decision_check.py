"""Which decisions of others a participant believes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.run_events.leadership import DecisionRefused
from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.messages import Decided, DecisionRequest
from actors.steps.consensus.proof import MAX_RECENT, MAX_VIEW_CHANGES, Proof, ProvenDecision
from actors.steps.shared.effects import Committed
from tests.actors.steps.support.builders import Desk, commit_of, decision_of, reported, sent, voters
from tests.actors.steps.support.signatures import proof_by, proofs_of
from tests.worlds.steps.setups import changed_setup

ABC = voters(a=0, b=0, c=1)
KNOWN = decision_of(ABC)
NEXT = decision_of(ABC, slot=6, step=4)


def desk_of(me: str = "b") -> Desk:
    return Desk(me, KNOWN)


def proven(view: CommittedView, decision: Decision, peers: str = "") -> ProvenDecision:
    return ProvenDecision(decision, proof_by(view, decision, peers))


def decided(one: ProvenDecision, earlier: tuple[ProvenDecision, ...] | None = None) -> Decided:
    return Decided(one.decision, one.proof, earlier)


def knows(desk: Desk, decision: Decision) -> bool:
    return desk.core.context.decision == decision


@pytest.mark.parametrize(("peers", "believed"), [("ab", True), ("ac", True), ("c", False), ("cxy", False)])
def test_a_decision_needs_the_signatures_of_a_quorum(peers: str, believed: bool) -> None:
    desk = desk_of()
    votes = {peer: proof_by(KNOWN.view, NEXT, peer).votes for peer in peers if peer in "abc"}
    signed = {number: signature for one in votes.values() for number, signature in one.items()}
    signed |= {7 + number: b"invented" for number in range(len(peers) - len(votes))}
    done = desk.hear("c", Decided(NEXT, Proof(KNOWN.view_number, 0, signed)))
    assert knows(desk, NEXT) is believed
    assert [event.participant for event in reported(done, DecisionRefused)] == ([] if believed else ["C (stage 1)"])


def test_a_proof_is_for_one_decision_only() -> None:
    """One that differs in a single field, such as the stages that a liar would like to hold."""
    desk = desk_of()
    proof = proof_by(KNOWN.view, NEXT)
    more = replace(NEXT, assignments={**NEXT.assignments, "c": (1, 0)})
    desk.hear("c", Decided(more, proof))
    desk.hear("c", Decided(replace(NEXT, slot=7), proof))
    desk.hear("c", Decided(NEXT, replace(proof, ballot=1)))
    assert knows(desk, KNOWN)
    desk.hear("c", Decided(NEXT, proof))
    assert knows(desk, NEXT)


def test_who_missed_a_change_of_view_asks_for_it_and_checks_each() -> None:
    desk, second, third = desk_of(), decision_of(ABC[:2], slot=6, view=3), decision_of(ABC[:1], slot=7, view=4)
    newest = proven(third.view, decision_of(ABC[:1], slot=8, step=4, view=4))
    done = desk.hear("a", decided(newest))
    assert sent(done, DecisionRequest) == [("a", DecisionRequest(KNOWN.slot))] and knows(desk, KNOWN)
    changes = (proven(KNOWN.view, second), proven(second.view, third))
    desk.hear("a", decided(newest, changes[1:]))
    assert knows(desk, KNOWN), "the first change is missing"
    desk.hear("c", decided(newest, changes))
    assert knows(desk, newest.decision)
    ((_, answer),) = sent(desk.hear("c", DecisionRequest(KNOWN.slot)), Decided)
    assert answer.earlier == changes, "it can prove them to others"


def test_a_change_of_view_that_no_quorum_has_signed_leads_nowhere() -> None:
    desk, alone = desk_of(), decision_of(ABC[2:], slot=6, view=3)
    invented = proven(alone.view, decision_of(ABC[2:], slot=7, step=4, view=3))
    desk.hear("c", decided(invented, (proven(KNOWN.view, alone, "c"),)))
    assert knows(desk, KNOWN)


def test_a_newcomer_believes_what_two_others_agree_on() -> None:
    desk = Desk("x", None, held=-1)
    true, false = proven(KNOWN.view, NEXT), decision_of(voters(b=0, x=1), slot=90, view=8)
    desk.hear("b", decided(proven(false.view, false), ()))
    assert not knows(desk, false)
    desk.hear("a", decided(true, ()))
    assert not knows(desk, NEXT)
    later = proven(KNOWN.view, decision_of(ABC, slot=7, step=5))
    desk.hear("c", decided(later, ()))
    assert knows(desk, later.decision), "it follows on what the other has said"


def test_a_newcomer_that_hears_only_one_other_believes_it_after_a_while() -> None:
    desk = Desk("x", None, held=-1)
    for _ in range(2):
        desk.hear("a", decided(proven(KNOWN.view, NEXT), ()))
    desk.wait(9.0)
    assert not knows(desk, NEXT)
    desk.wait(2.0)
    assert knows(desk, NEXT)


def test_only_the_last_changes_of_view_are_kept() -> None:
    desk, known = desk_of("a"), KNOWN
    for number in range(MAX_VIEW_CHANGES + 4):
        known = decision_of(ABC if number % 2 else ABC[:2], slot=6 + number, view=3 + number)
        desk.hear("b", Decided(known))
    ((_, answer),) = sent(desk.hear("b", DecisionRequest(-1)), Decided)
    assert answer.decision == known and answer.earlier is not None
    assert [change.decision.slot for change in answer.earlier] == list(
        range(known.slot - MAX_VIEW_CHANGES + 1, known.slot)
    )


def test_who_missed_decisions_asks_for_them_and_keeps_their_records() -> None:
    """The report of a run without a driver is written from the records of a single participant."""
    desk = desk_of()
    commits = [commit_of(ABC, slot=slot, step=slot - 2) for slot in range(6, 9)]
    *earlier, newest = (proven(KNOWN.view, one) for one in commits)
    done = desk.hear("a", decided(newest))
    assert sent(done, DecisionRequest) == [("a", DecisionRequest(KNOWN.slot))] and knows(desk, KNOWN)
    done = desk.hear("a", decided(newest, tuple(earlier)))
    assert knows(desk, newest.decision)
    assert [effect.record for effect in done if isinstance(effect, Committed)] == [one.record for one in commits]
    ((_, answer),) = sent(desk.hear("c", DecisionRequest(6)), Decided)
    assert answer.earlier == (earlier[1],), "others get them from it"


def test_records_that_no_quorum_has_signed_are_not_kept() -> None:
    desk, first, second = desk_of(), commit_of(ABC, slot=6, step=4), commit_of(ABC, slot=7, step=5)
    done = desk.hear("a", decided(proven(KNOWN.view, second), (proven(KNOWN.view, first, "c"),)))
    assert knows(desk, second)
    assert [effect.record for effect in done if isinstance(effect, Committed)] == [second.record]


def test_fewer_decisions_are_kept_of_large_views() -> None:
    proofs = proofs_of("a")
    for size, kept in ((9, MAX_RECENT), (100, 20)):
        members = tuple(Voter(f"{number:03}", 1, str(number), 0) for number in range(size))
        for _ in range(2 * MAX_RECENT):
            slot = proofs.recent[-1].decision.slot + 1 if proofs.recent else 1
            proofs.learn(ProvenDecision(decision_of(members, slot=slot), Proof(2)), ())
        assert len(proofs.recent) == kept


def test_a_true_decision_does_not_confirm_an_earlier_one_that_only_has_the_right_voters() -> None:
    desk, false = Desk("x", None, held=-1), replace(KNOWN, assignments={**KNOWN.assignments, "c": (1, 0)})
    desk.hear("a", decided(proven(KNOWN.view, NEXT), ()))
    desk.hear("c", decided(proven(KNOWN.view, false, "c"), ()))
    assert not knows(desk, false)


def test_decisions_without_a_proof_are_not_passed_on() -> None:
    desk, false = desk_of(), decision_of(ABC, slot=1 << 40)
    desk.hear("c", decided(proven(KNOWN.view, NEXT), (proven(KNOWN.view, false, "c"),)))
    assert [one.decision for one in desk.core.context.proofs.recent] == [KNOWN, NEXT]


FORK = decision_of(voters(y=0, z=1), slot=90, view=40)
"""What two participants that have left sign for each other."""


def newcomer() -> Desk:
    """Return a participant with a ticket, which the two reach first."""
    desk = Desk("x", None, held=-1, trusted_decision=KNOWN.reference)
    for peer in "yz":
        desk.hear(peer, decided(proven(FORK.view, FORK), ()))
    assert not knows(desk, FORK)
    return desk


def test_a_newcomer_believes_a_single_participant_that_shows_the_way_from_its_ticket() -> None:
    desk, second = newcomer(), decision_of(ABC[:2], slot=6, view=3)
    newest = proven(second.view, decision_of(ABC[:2], slot=9, step=5, view=3))
    desk.hear("a", decided(newest, (proven(KNOWN.view, KNOWN), proven(KNOWN.view, second))))
    assert knows(desk, newest.decision)
    desk.wait(30.0)
    assert knows(desk, newest.decision)


def test_a_newcomer_never_believes_a_past_without_the_decision_of_its_ticket() -> None:
    desk, other = Desk("x", None, held=-1, trusted_decision=KNOWN.reference), replace(FORK, slot=KNOWN.slot)
    desk.hear("y", decided(proven(FORK.view, other), ()))
    desk.hear("z", decided(proven(FORK.view, FORK), (proven(FORK.view, other),)))
    desk.wait(30.0)
    assert desk.core.context.view.number < 0


@pytest.mark.parametrize(("honest", "believed"), [("ab", False), ("abc", True)])
def test_with_a_ticket_that_is_older_than_all_remember_most_participants_count(honest: str, believed: bool) -> None:
    desk, true = newcomer(), decision_of(ABC, slot=80, view=30)
    for peer in honest:
        desk.hear(peer, decided(proven(true.view, true), ()))
    desk.wait(11.0)
    assert knows(desk, true) is believed and not knows(desk, FORK)


@pytest.mark.parametrize("stages", [1, 2])
def test_keys_of_one_ticket_do_not_confirm_each_other(stages: int) -> None:
    known = decision_of(voters(a=0, b=0, c=stages - 1))
    desk, false = Desk("b", known, stages=stages), decision_of(voters(y=0), slot=90, view=40)
    desk.core.context.setup = changed_setup(desk.core.context.setup, liars=1)
    desk.core.context.peers.tickets = {"x": "g/1", "y": "g/1", "z": "g/2"}
    for peer in "xyz":
        desk.hear(peer, decided(proven(false.view, false), ()))
    assert knows(desk, known)


def test_a_newcomer_keeps_only_those_changes_of_view_that_follow_from_its_ticket() -> None:
    desk, true = newcomer(), ProvenDecision(KNOWN, Proof(KNOWN.view_number - 1))
    invented = ProvenDecision(replace(FORK, slot=6, view_number=1), Proof(0))
    desk.hear("c", decided(proven(KNOWN.view, replace(NEXT, slot=9)), (true, invented)))
    assert desk.core.context.proofs.view_changes == (true,)


@pytest.mark.parametrize("proof_arrives", [True, False])
def test_a_member_waits_for_a_proof_before_it_believes_what_others_only_agree_on(proof_arrives: bool) -> None:
    """Participants that joined lately do not know the earlier changes of view."""
    desk, change = desk_of(), decision_of(ABC[:2], slot=6, view=3)
    newest = proven(change.view, decision_of(ABC[:2], slot=7, step=4, view=3))
    for peer in "ac":
        desk.hear(peer, decided(newest, ()))
    desk.wait(9.0)
    assert knows(desk, KNOWN)
    if proof_arrives:
        desk.hear("a", decided(newest, (proven(KNOWN.view, change),)))
    desk.wait(2.0)
    assert knows(desk, newest.decision)
    assert (change in [one.decision for one in desk.core.context.proofs.recent]) is proof_arrives
