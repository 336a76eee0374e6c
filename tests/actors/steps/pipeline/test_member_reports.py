"""What a leader knows about its members: workers, origins, routes, and stages that are not served."""

from __future__ import annotations

from typing import Any

import pytest

from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import MemberReport
from actors.steps.pipeline.member_reports import MemberReports
from sharding.config import LayoutConfig
from tests.actors.steps.support.builders import (
    CONFIG,
    commit_of,
    commit_record,
    context_of,
    decision_of,
    report_of,
    survey_of,
    voters,
)

MEMBERS = voters(a=0, b=0, c=1, d=1)
ALL = {peer: report_of() for peer in "abcd"}


def member_reports(usable: str = "abcd", decided: dict[str, Any] | None = None, **reports: Any) -> MemberReports:
    """All hold commit 3, which is under way, where nothing else is said."""
    context = context_of(decision_of(MEMBERS, **(decided or {})), usable=usable)
    return survey_of(context, **{**ALL, **reports})


def test_after_a_commit_the_holders_of_its_average_hold_its_parameters() -> None:
    record = commit_record(2, throughput={"A": 5.0, "X": 9.0}, sources=["A", "X"])
    members = (*MEMBERS[:2], Voter("c", 4, "C", 1))
    found = MemberReports(context_of(commit_of(members, record=record, holders=("a", "c", "x"))))
    found.assume()
    assert found.reports == {
        "a": MemberReport(1, 3, {}, 5.0, True, CONFIG),
        "c": MemberReport(4, 3, {}, 0.0, False, CONFIG),
    }, "x is no member any more, and b held no average"
    assert found.workers() == ["a", "c"] and found.counted.counted == {}


def test_after_a_change_of_view_corpus_and_speed_are_not_known() -> None:
    found = MemberReports(context_of(decision_of(MEMBERS, holders=("a",))))
    found.assume()
    assert found.reports == {"a": MemberReport(1, 3, {}, 0.0, False, CONFIG)}


def test_microbatches_of_another_step_are_not_counted() -> None:
    found = member_reports(a=report_of(counted=(0, 1)), b=report_of(held=2, counted=(2,)))
    assert found.counted.counted == {"a": {0: 1.0, 1: 1.0}, "c": {}, "d": {}}
    found.take("a", report_of(held=4, counted=(0,)))
    assert "a" not in found.counted.counted, "it has gone on without us"


@pytest.mark.parametrize(
    ("usable", "reports", "workers"),
    [
        ("abcd", {}, "abcd"),
        ("acd", {}, "acd"),
        ("abcd", {"b": report_of(held=2)}, "acd"),
        ("abcd", {"b": report_of(held=4)}, "acd"),
        ("abcdx", {"x": report_of()}, "abcd"),
    ],
    ids=["all", "out of reach", "behind", "ahead", "a stranger"],
)
def test_workers_are_members_that_hold_the_parameters_of_the_step(
    usable: str, reports: dict[str, MemberReport], workers: str
) -> None:
    assert "".join(member_reports(usable, **reports).workers()) == workers


def test_excluded_members_are_not_workers() -> None:
    found = member_reports()
    found.excluded.add("b")
    found.disconnected.add("c")
    assert found.workers() == ["a", "d"]
    del found.reports["d"]
    assert found.workers() == ["a"], "nor does one that has not reported"


def test_spares_get_microbatches_only_if_no_other_replica_serves_their_stage() -> None:
    assert member_reports(decided={"spares": ("b",)}).active_workers() == ["a", "c", "d"]
    assert member_reports(decided={"spares": ("a", "b")}).active_workers() == ["a", "b", "c", "d"]
    assert member_reports(decided={"spares": ("b",)}, a=report_of(held=2)).active_workers() == ["b", "c", "d"]


@pytest.mark.parametrize(
    ("changes", "spares", "origins"),
    [
        ({}, (), "ab"),
        ({"a": report_of(data_ok=False)}, (), "b"),
        ({"a": report_of(data_ok=False), "b": report_of(data_ok=False)}, (), "cd"),
        ({}, ("b",), "a"),
        (dict.fromkeys("abc", report_of(data_ok=False)), ("d",), "d"),
        (dict.fromkeys("abcd", report_of(data_ok=False)), (), ""),
    ],
    ids=["stage 0", "with the corpus", "another stage", "spares drive nothing", "only a spare has it", "nobody"],
)
def test_origins_are_the_workers_with_the_corpus_of_stage_0_if_there_are_any(
    changes: dict[str, MemberReport], spares: tuple[str, ...], origins: str
) -> None:
    assert "".join(member_reports(decided={"spares": spares}, **changes).origins()) == origins


def test_a_stage_is_served_if_a_member_holds_it() -> None:
    found = member_reports()
    assert (found.served_stages(), found.missing_stages()) == ({0, 1}, [])
    found = member_reports("ab")
    assert (found.served_stages(), found.missing_stages()) == ({0}, [1])


def test_an_excluded_member_is_readmitted_if_no_other_one_serves_its_stage() -> None:
    found = member_reports()
    found.excluded |= {"a", "d"}
    assert found.readmit() == set()
    found.excluded |= {"c", "x"}
    assert found.readmit() == {"c", "d"}
    assert found.excluded == {"a", "x"}
    found.excluded |= {"c", "d"}
    del found.reports["d"]
    assert found.readmit() == {"c"}, "d may not be there"


def test_the_only_member_with_the_corpus_is_readmitted() -> None:
    found = member_reports(**dict.fromkeys("abc", report_of(data_ok=False)))
    found.excluded.add("d")
    assert found.readmit() == {"d"} and found.origins() == ["d"]


def test_a_contributor_that_reaches_only_a_holder_of_the_next_stage_cannot_stop_the_run() -> None:
    members = voters(stranger=0, holder0=0, card1=1, holder1=1, card2=2)
    peers = [member.peer_id for member in members]
    decision = decision_of(members, reserved=(2,), spares=("holder0", "holder1"), tickets={"door/1": "stranger"})
    layout = LayoutConfig(stages=3, reserved_stages=[-1], holders=1)
    context = context_of(decision, "card2", peers, stages=3, layout=layout)
    reports = survey_of(context, **dict.fromkeys(peers, report_of()) | {"stranger": report_of(unreachable=("card1",))})
    assert reports.exclude_unreachable() == {"stranger"}
    assert reports.has_route


def test_the_only_contributor_of_a_stage_cannot_have_its_neighbours_left_out() -> None:
    members = voters(a=0, b=0, holder0=0, stranger=1, holder1=1, card2=2)
    peers = [member.peer_id for member in members]
    tickets = {f"door/{peer}": peer for peer in ("a", "b", "stranger")}
    decision = decision_of(members, reserved=(2,), spares=("holder0", "holder1"), tickets=tickets)
    layout = LayoutConfig(stages=3, reserved_stages=[-1], holders=1)
    context = context_of(decision, "card2", peers, stages=3, layout=layout)
    lie = report_of(unreachable=("a", "b"))
    reports = survey_of(context, **dict.fromkeys(peers, report_of()) | {"stranger": lie})
    assert reports.exclude_unreachable() == {"stranger"}
    assert reports.has_route


def test_generations_are_those_in_the_reports() -> None:
    assert member_reports(b=report_of(generation=4)).generations() == {"a": 1, "b": 4, "c": 1, "d": 1}


def test_members_that_only_others_reach_are_alive_and_of_the_requested_stages() -> None:
    found = member_reports("ac")
    assert found.reached_by_others([0, 1]) == ["b", "d"]
    assert found.reached_by_others([1]) == ["d"]
    found._context.peers.gone["d"] = "dead"
    assert found.reached_by_others([0, 1]) == ["b"]


NO_DATA = report_of(held=0, data_ok=False)


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({}, ""),
        ({"b": report_of(held=0, config_hash="other")}, "B (stage 0) was started with another run config than A"),
        ({"a": NO_DATA, "b": NO_DATA}, ""),
        ({"c": NO_DATA}, ""),
        ({"c": NO_DATA, "d": NO_DATA}, ""),
        (dict.fromkeys("abcd", NO_DATA), "none can originate microbatches"),
        ({**dict.fromkeys("abc", NO_DATA), "d": report_of(held=-1, data_ok=False)}, ""),
    ],
    ids=[
        "right",
        "config",
        "only the last has it",
        "one of two",
        "not on the last",
        "no corpus",
        "not all are built",
    ],
)
def test_members_with_different_configs_cannot_start_a_run(changes: dict[str, MemberReport], why: str) -> None:
    right = {**{peer: report_of(held=0) for peer in "abcd"}, **changes}
    begins = context_of(decision_of(MEMBERS, slot=1, step=0, view=1))
    text = survey_of(begins, **right).config_error()
    assert why in text and bool(text) is bool(why)
    for step, view in ((1, 1), (0, 2)):
        later = context_of(decision_of(MEMBERS, slot=1, step=step, view=view))
        assert survey_of(later, **right).config_error() == "", "a later joiner is no reason to end the run"
