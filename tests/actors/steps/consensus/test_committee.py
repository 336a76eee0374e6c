"""Who votes in a run with more members than seats."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.consensus.committee import choose_committee, with_founding_committee


def mesh(**sizes):
    """Members of three stages, and their groups. Earlier groups have stayed longer; `x` stands for single guests."""
    members = [
        Voter(f"{group}{number:02}", 1, f"{group}{number}", number % 3, since)
        for since, (group, size) in enumerate(sizes.items())
        for number in range(size)
    ]
    return tuple(sorted(members)), {one.peer_id: one.peer_id[0] for one in members if one.peer_id[0] != "x"}


def chosen(members, groups, seated=(), liars=0):
    """The owner has invited the groups `a` and `b` itself."""
    guests = {one.peer_id for one in members if one.peer_id[0] not in "ab"}
    return choose_committee(members, seated, groups, guests, 9, liars)


@pytest.mark.parametrize(
    ("sizes", "liars", "seats"),
    [
        ({"a": 9}, 0, {}),
        ({"a": 40}, 0, {"a": 9}),
        ({"a": 20, "b": 20}, 0, {"a": 5, "b": 4}),
        ({"a": 20, "x": 20}, 0, {"a": 4, "x": 5}),
        ({"a": 20, "x": 20}, 1, {"a": 1, "x": 8}),
        ({"a": 20, "g": 99}, 0, {"a": 5, "g": 4}),
        ({"a": 20, "g": 99}, 1, {"a": 8, "g": 1}),
        ({"a": 20, "g": 99, "h": 3}, 1, {"a": 3, "g": 3, "h": 3}),
        ({"a": 2, "g": 99}, 0, {"a": 2, "g": 1}),
        ({"g": 99, "x": 4}, 0, {"g": 3, "x": 4}),
        ({"g": 99, "h": 99}, 0, {"g": 4, "h": 4}),
        ({"g": 99}, 0, {"g": 9}),
        ({"x": 20}, 3, {"x": 12}),
    ],
)
def test_no_group_takes_it_over(sizes, liars, seats):
    assert Counter(peer[0] for peer in chosen(*mesh(**sizes), liars=liars)) == seats


def test_voters_keep_their_seats_and_a_free_one_goes_to_the_oldest_of_the_stage_with_the_fewest():
    members = tuple(Voter(f"x{number:02}", 1, str(number), number % 3, 30 - number) for number in range(30))
    committee = chosen(members, {})
    assert committee == tuple(f"x{number}" for number in range(21, 30))
    left = tuple(one for one in members if one.peer_id != "x22")
    assert set(chosen(left, {}, committee)) - set(committee) == {"x19"}
    youngest = tuple(one.peer_id for one in members[:9])
    assert chosen(members, {}, youngest) == youngest


def test_few_founders_of_all_stages_sign_the_first_decision():
    members, _ = mesh(a=99)
    view = with_founding_committee(CommittedView.first(members), 0)
    assert view.quorum == 9 and Counter(one.stage for one in view.voting) == {0: 3, 1: 3, 2: 3}
    assert not with_founding_committee(CommittedView.first(members[:9]), 0).committee


@settings(max_examples=30, deadline=None)
@given(st.permutations(range(18)), st.integers(0, 1))
def test_a_removal_leaves_voters_and_changes_no_owner_of_a_ballot(order, liars):
    members, groups = mesh(a=6, g=8, x=4)
    view = before = CommittedView(5, members, frozenset(), liars, chosen(members, groups, liars=liars), "", groups.copy)
    for count in range(1, 15):
        after = replace(view, removed=frozenset(members[number].peer_id for number in order[:count]))
        assert after.voters > 3 * liars and after.tolerated == liars
        assert all(after.has_vote(one.peer_id) for one in before.voting if one.peer_id not in after.removed)
        assert all(after.ballot_owner(7, ballot) == view.ballot_owner(7, ballot) for ballot in range(20))
        before = after
