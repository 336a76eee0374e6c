"""The committed view: its quorum, its voters, and the owners of ballots."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actors.steps.consensus.committed_view import NO_VOTER, CommittedView, Voter
from tests.actors.steps.support.builders import decision_of, voters

ABC = voters(a=0, b=1, c=0)
VIEW = CommittedView(2, ABC)


def view_of(count: int, number: int = 1, removed: int = 0) -> CommittedView:
    members = tuple(Voter(f"p{index}", 1, f"n{index}", 0) for index in range(count))
    return CommittedView(number, members, frozenset(f"p{index}" for index in range(removed)))


@pytest.mark.parametrize(
    ("members", "quorum"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4), (7, 4), (8, 5), (9, 5)]
)
def test_a_quorum_is_more_than_half_of_the_voters(members: int, quorum: int) -> None:
    assert view_of(members).quorum == quorum


@pytest.mark.parametrize(
    ("members", "removed", "voters", "quorum"),
    [(2, 1, 1, 1), (3, 1, 2, 2), (3, 2, 1, 1), (5, 1, 4, 3), (5, 2, 3, 2), (6, 4, 2, 2), (9, 4, 5, 3)],
)
def test_removed_voters_do_not_count_for_the_quorum(members: int, removed: int, voters: int, quorum: int) -> None:
    view = view_of(members, removed=removed)
    assert (view.voters, view.quorum) == (voters, quorum)


@pytest.mark.parametrize("members", range(1, 10))
def test_view_0_needs_all_of_its_members(members: int) -> None:
    assert view_of(members, number=0).quorum == members


@settings(deadline=None, max_examples=60)
@given(st.integers(1, 40), st.integers(0, 39))
def test_two_quorums_of_one_view_share_a_voter(members: int, removed: int) -> None:
    view = view_of(members, removed=min(removed, members - 1))
    assert 2 * view.quorum > view.voters >= view.quorum


def test_only_the_generation_in_the_view_may_vote() -> None:
    assert VIEW.is_voter("b", 1)
    assert not VIEW.is_voter("b", 2) and not VIEW.is_voter("b", 0) and not VIEW.is_voter("x", 1)


def test_a_removed_member_may_not_vote() -> None:
    view = CommittedView(2, ABC, frozenset("b"))
    assert not view.is_voter("b", 1) and view.is_voter("a", 1)
    assert view.member("b") == ABC[1], "it is a member still"


def test_in_view_0_every_generation_of_a_member_may_vote() -> None:
    first = CommittedView.first(Voter(m.peer_id, 0, m.name, m.stage) for m in ABC)
    assert first.is_voter("b", 7) and first.is_voter("b", 0)
    assert not first.is_voter("x", 0), "but strangers have none"


@pytest.mark.parametrize(
    ("slot", "ballot", "owner"),
    [(6, 0, "a"), (6, 1, "b"), (6, 2, "c"), (6, 3, "a"), (7, 0, "b"), (7, 2, "a"), (8, 0, "c"), (8, 1, "a")],
)
def test_ballot_b_of_slot_n_belongs_to_member_n_plus_b_modulo_the_number_of_members(
    slot: int, ballot: int, owner: str
) -> None:
    """Three members: 6 + 0 = 6 is 0 modulo 3, the first; 8 + 1 = 9 is, too; 7 + 0 is 1, the second."""
    assert VIEW.ballot_owner(slot, ballot).peer_id == owner


def test_a_view_without_members_has_no_leader() -> None:
    assert CommittedView(-1, ()).ballot_owner(0, 0) == NO_VOTER


@settings(deadline=None, max_examples=60)
@given(st.integers(1, 9), st.integers(0, 1000), st.integers(0, 1000))
def test_each_member_owns_one_of_as_many_ballots_in_a_row_as_there_are_members(n: int, slot: int, above: int) -> None:
    view = view_of(n)
    assert {view.ballot_owner(slot, ballot) for ballot in range(above, above + n)} == set(view.members)


def test_the_first_view_orders_its_members_by_peer_id() -> None:
    first = CommittedView.first(reversed(ABC))
    assert first.number == 0 and first.members == ABC


@pytest.mark.parametrize(
    ("twin", "what"), [(Voter("a", 1, "other", 0), "peer_id 'a'"), (Voter("x", 1, "A", 0), "name 'A'")]
)
def test_two_members_cannot_share_a_peer_id_or_a_name(twin: Voter, what: str) -> None:
    with pytest.raises(ValueError, match=what):
        CommittedView.first([*ABC, twin])


def test_the_replicas_of_a_stage_are_ordered_by_peer_id() -> None:
    assert [member.peer_id for member in VIEW.replicas(0)] == ["a", "c"]
    assert VIEW.replicas(2) == ()


def test_routes_are_sent_as_indices_of_members() -> None:
    assert VIEW.route_indices(("c", "b")) == (2, 1)
    assert VIEW.route_indices(("", "x", "a")) == (-1, -1, 0), "an empty entry and strangers have no index"
    assert VIEW.route((2, 1)) == ("c", "b")
    assert VIEW.route((-1, 0, 3)) == ("", "a", ""), "numbers beyond the view name nobody"


@pytest.mark.parametrize(
    ("members", "rollbacks", "plausible"),
    [
        (ABC, (), True),
        ((), (), False),
        ((ABC[1], ABC[0]), (), False),
        ((ABC[0], ABC[0]), (), False),
        ((ABC[0], Voter("a", 2, "A", 0)), (), False),
        (voters(a=0, b=2), (), False),
        (voters(a=-1, b=1), (), False),
        (ABC, ((5, 3),), True),
        (ABC, ((3, 5),), False),
    ],
    ids=["right", "empty", "order", "twice", "two lives", "no such stage", "no stage", "return", "forward"],
)
def test_a_decision_names_each_member_once_in_order_and_with_a_stage_of_the_run(
    members: tuple[Voter, ...], rollbacks: tuple[tuple[int, int], ...], plausible: bool
) -> None:
    decision = decision_of((), rollbacks=rollbacks)
    assert type(decision)(5, 2, members, 3, rollbacks=rollbacks).is_plausible(2) is plausible


def test_among_more_than_32_members_a_leader_stays_for_16_slots() -> None:
    assert [view_of(32).ballot_owner(slot, 0).name for slot in (0, 15, 16)] == ["n0", "n15", "n16"]
    assert [view_of(33).ballot_owner(slot, 0).name for slot in (0, 15, 16)] == ["n0", "n0", "n1"]
    assert view_of(33).ballot_owner(16, 2).name == "n3"
