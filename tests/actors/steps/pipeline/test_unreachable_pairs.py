"""Which workers are excluded from a step when some participants cannot reach each other."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actors.steps.consensus.committed_view import Voter
from actors.steps.pipeline.member_reports import MAX_RESETS, MemberReports
from actors.steps.shared.reachability import disconnected
from tests.actors.steps.support.builders import context_of, decision_of, report_of, survey_of, voters

THREE = voters(a=0, b=0, c=0)
TWO_BY_TWO = voters(a=0, b=0, c=1, d=1)


def member_reports(members: tuple[Voter, ...], cuts: dict[str, str], without: str = "") -> MemberReports:
    """cuts: who says that it cannot reach whom. `without`: who has no corpus."""
    stages = max(member.stage for member in members) + 1
    context = context_of(decision_of(members), stages=stages)
    reports = {
        m.peer_id: report_of(counted=(0,), unreachable=tuple(cuts.get(m.peer_id, "")), data_ok=m.peer_id not in without)
        for m in members
    }
    return survey_of(context, **reports)


@pytest.mark.parametrize(
    ("cuts", "without", "apart"),
    [
        ({}, "", ""),
        ({"a": "b"}, "", "b"),  # of two the one of whom the other said it
        ({"b": "a"}, "", "a"),
        ({"a": "b", "b": "a"}, "", "b"),  # both say it: the later one
        ({"a": "b", "c": "b"}, "", "b"),
        ({"b": "ac"}, "", "b"),  # the one who meets two others goes, and not the two
        ({"a": "b", "b": "a"}, "a", "a"),  # who has no corpus goes first
        ({"a": "b"}, "a", "a"),
        ({"b": "ac"}, "ac", "ac"),
        ({"a": "bc", "b": "c"}, "", "bc"),
        ({"a": "x"}, "", ""),
        ({"a": "a"}, "", ""),
        ({"a": "ab"}, "", "b"),
    ],
    ids=["none", "told", "told back", "both", "two say it", "as few as it takes", "corpus", "corpus counts more",
         "corpus of two", "all three", "a stranger", "itself", "itself and another"],
)  # fmt: skip
def test_replicas_that_cannot_reach_each_other_do_not_both_take_part(
    cuts: dict[str, str], without: str, apart: str
) -> None:
    found = member_reports(THREE, cuts, without)
    assert found.exclude_unreachable() == set(apart) == found.disconnected
    assert set(found.workers()) == set("abc") - set(apart)


def test_participants_of_different_stages_need_not_reach_each_other() -> None:
    assert member_reports(TWO_BY_TWO, {"a": "c"}).exclude_unreachable() == set()


@pytest.mark.parametrize(
    ("cuts", "apart"),
    [
        ({"a": "cd"}, "a"),
        ({"c": "a", "d": "a"}, "a"),
        ({"a": "c", "d": "a"}, "a"),
        ({"c": "ab"}, "c"),
        ({"d": "ab"}, "d"),
        ({"a": "c", "b": "d"}, ""),
    ],
    ids=["says it", "is told of", "both ways", "of the last stage", "the other one", "each reaches one"],
)
def test_a_worker_that_reaches_no_worker_of_a_neighbouring_stage_is_excluded_if_another_replica_does(
    cuts: dict[str, str], apart: str
) -> None:
    assert member_reports(TWO_BY_TWO, cuts).exclude_unreachable() == set(apart)


def test_after_repeated_resets_workers_must_reach_all_workers_of_neighbouring_stages() -> None:
    found = member_reports(TWO_BY_TWO, {"a": "c", "b": "d"})
    found.resets = MAX_RESETS
    assert found.exclude_unreachable() == set()
    found.resets = MAX_RESETS + 1
    found.exclude_unreachable()
    assert found.workers() in (["a", "d"], ["b", "c"])


def test_a_middle_stage_must_reach_both_sides() -> None:
    members = voters(a=0, b=1, c=1, d=2)
    assert member_reports(members, {"b": "a"}).exclude_unreachable() == {"b"}
    assert member_reports(members, {"c": "d"}).exclude_unreachable() == {"c"}
    assert member_reports(members, {"d": "a"}).exclude_unreachable() == set(), (
        "stages 0 and 2 have nothing to say to each other"
    )


def test_without_a_route_through_all_stages_no_worker_is_excluded() -> None:
    found = member_reports(voters(a=0, b=1, c=1), {"a": "bc"})
    assert found.exclude_unreachable() == set() and not found.has_route


@pytest.mark.parametrize(
    ("cuts", "apart"),
    [({"b": "ac"}, "b"), ({"c": "ab"}, "c"), ({"a": "c", "b": "c"}, "c"), ({"a": "b", "c": "b"}, "b")],
)
def test_of_two_replicas_that_cannot_reach_each_other_the_one_on_the_only_route_stays(
    cuts: dict[str, str], apart: str
) -> None:
    """a is alone in its stage, and reaches only one of b and c."""
    found = member_reports(voters(a=0, b=1, c=1), cuts)
    assert found.exclude_unreachable() == set(apart) and found.has_route


LAYOUTS = [voters(a=0, b=0, c=1, d=1), voters(a=0, b=1, c=1, d=2), voters(a=0, b=0, c=1, d=1, e=2, f=2)]


@pytest.mark.slow
@settings(deadline=None, max_examples=300)
@given(st.sampled_from(LAYOUTS), st.sets(st.sampled_from([a + b for a in "abcdef" for b in "abcdef" if a < b])))
def test_if_a_route_exists_each_stage_is_served_and_each_worker_reaches_those_that_it_needs(
    members: tuple[Voter, ...], apart: set[str]
) -> None:
    found = member_reports(members, {one: "".join(pair[1] for pair in apart if pair[0] == one) for one in "abcdef"})
    stage = {member.peer_id: member.stage for member in members}
    meet = {(one, other) for one in stage for other in stage if not {one + other, other + one} & apart}
    stages = range(max(stage.values()) + 1)
    routes = itertools.product(*([peer for peer in stage if stage[peer] == number] for number in stages))
    exists = any(all(pair in meet for pair in itertools.pairwise(route)) for route in routes)
    found.exclude_unreachable()
    assert found.has_route is exists
    left = found.workers()
    for worker in left if exists else ():
        assert all((worker, other) in meet for other in left if stage[other] == stage[worker])
        for beside in {stage[worker] - 1, stage[worker] + 1} & {*stages}:
            assert any((worker, other) in meet for other in left if stage[other] == beside)


def test_microbatches_of_an_excluded_worker_are_missing_until_it_is_back() -> None:
    found = member_reports(THREE, {"a": "b"})
    found.exclude_unreachable()
    assert "b" not in found.counted.counted
    found.reports["a"] = report_of(counted=(0,))
    assert found.exclude_unreachable() == set() and found.disconnected == set()
    assert found.counted.counted["b"] == {0: 1.0}


def test_only_newly_excluded_workers_are_returned() -> None:
    found = member_reports(THREE, {"a": "b"})
    assert found.exclude_unreachable() == {"b"}
    assert found.exclude_unreachable() == set() and found.disconnected == {"b"}
    found.reports["c"] = report_of(unreachable=("a",))
    assert found.exclude_unreachable() == {"a"}, "now a is: c and b say nothing of each other"
    assert found.disconnected == {"a"}


CUTS = st.dictionaries(st.sampled_from("abc"), st.sampled_from(["a", "b", "c", "ab", "bc", "ac"]))


@settings(deadline=None, max_examples=80)
@given(CUTS)
def test_the_remaining_replicas_reach_each_other_and_there_is_at_least_one(cuts: dict[str, str]) -> None:
    cuts = {peer: others.replace(peer, "") for peer, others in cuts.items()}
    found = member_reports(THREE, cuts)
    found.exclude_unreachable()
    left = found.workers()
    assert left
    assert not [(one, other) for one in left for other in left if other in cuts.get(one, "")]
    for peer in found.disconnected:
        met = [other for other in left if other in cuts.get(peer, "") or peer in cuts.get(other, "")]
        assert met or len(found.disconnected) > 1, f"{peer} is left out for nothing"


def test_after_a_mass_loss_only_the_dead_are_excluded() -> None:
    living, dead = ([f"{kind}{number}" for number in range(count)] for kind, count in (("a", 4), ("b", 12)))
    reports = dict.fromkeys(living, dead) | dict.fromkeys(dead, ())
    assert disconnected([living + dead], reports, living + dead) == set(dead)
    assert disconnected([living + dead, ["c"]], reports | {"c": ()}, ["b0", "c"]) == set(dead), "also with the corpus"
