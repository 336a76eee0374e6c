"""A participant is removed as a liar only by two of its own signatures, and never comes back."""

from __future__ import annotations

from actors.steps.consensus.decision import Equivocation
from actors.steps.shared.equivocations import removals_error
from tests.actors.steps.support.builders import context_of, decision_of, voters

MEMBERS = voters(a=0, b=0, c=1, d=1)
KNOWN = decision_of(MEMBERS, liars=1)


def two_proposals(signer: str, ballots: tuple[int, int] = (0, 0)) -> Equivocation:
    proofs = context_of(KNOWN, signer).proofs
    return Equivocation(*(proofs.propose(6, one, decision_of(MEMBERS, step=n)) for n, one in enumerate(ballots)))


def test_a_removal_needs_two_proposals_of_the_accused_with_one_ballot() -> None:
    context = context_of(KNOWN, "b")
    assert removals_error(context, {}, {"d": two_proposals("d")}, "abc") == ""
    for proof in (two_proposals("a"), two_proposals("d", (0, 4))):
        assert removals_error(context, {}, {"d": proof}, "abc") == "nothing proves that D has lied"


def test_a_liar_is_not_forgotten_and_gets_no_vote() -> None:
    context, liars = context_of(KNOWN, "b"), {"d": two_proposals("d")}
    assert "forgotten" in removals_error(context, liars, {}, "abc")
    assert "would have a vote" in removals_error(context, liars, liars, "abcd")
