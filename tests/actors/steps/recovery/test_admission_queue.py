"""Requests to join, for a stage, and to leave: kept until they are granted, refused if the config differs."""

from __future__ import annotations

import pytest

from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.membership_messages import Abort, LeaveRequest, RequestDenied
from actors.steps.recovery.admission_queue import StageDenial
from tests.actors.steps.support.builders import (
    context_of,
    decision_of,
    enlist_of,
    join_of,
    report_of,
    sent,
    voters,
    vouch_for,
    waiting_of,
)

MEMBERS = voters(a=0, b=1)


def test_requests_are_kept_and_the_newest_one_counts() -> None:
    context = context_of(decision_of(MEMBERS))
    waiting = waiting_of(context, x=join_of("x", 0, held=2))
    assert waiting.receive("x", join_of("x", 1))
    assert waiting.receive("y", enlist_of("y", wish=1))
    assert waiting.receive("b", LeaveRequest(5, 1))
    vouch_for(waiting, "x", commit=3)
    assert waiting.joiners == {"x": join_of("x", 1)}
    assert waiting.stage_requests == {"y": enlist_of("y", wish=1)}
    assert waiting.leaving == {"b": 1}
    assert waiting.attested == {"x": (1, 3)}
    assert not context.out


@pytest.mark.parametrize(
    "message", [join_of("x", 0, config_hash="other"), enlist_of("x", config_hash="other")], ids=["join", "enlist"]
)
def test_a_request_with_another_config_is_refused(message: object) -> None:
    context = context_of(decision_of(MEMBERS))
    waiting = waiting_of(context)
    assert not waiting.receive("x", message)  # type: ignore[arg-type]
    assert not waiting.joiners and not waiting.stage_requests and not waiting.long_waiting()
    ((to, abort),) = sent(context.out, Abort)
    assert to == "x" and "another config" in abort.reason and not abort.stopped


@pytest.mark.parametrize(
    ("join", "enlist", "newest"), [(None, None, -1), (4, None, 4), (None, 7, 7), (4, 7, 7), (8, 7, 8)], ids=str
)
def test_the_newest_generation_of_a_peer_is_the_highest_of_its_requests(
    join: int | None, enlist: int | None, newest: int
) -> None:
    waiting = waiting_of(context_of(decision_of(MEMBERS)))
    if join is not None:
        waiting.receive("x", join_of("x", 0, generation=join))
    if enlist is not None:
        waiting.receive("x", enlist_of("x", generation=enlist))
    assert waiting.newest_generation("x") == newest


def test_a_denied_participant_is_told_the_reason_and_may_ask_again() -> None:
    context = context_of(decision_of(MEMBERS))
    waiting = waiting_of(context, x=enlist_of("x"))
    waiting.deny("x", StageDenial.NO_FIT)
    assert sent(context.out, RequestDenied) == [("x", RequestDenied(StageDenial.NO_FIT.value, final=False))]
    assert not waiting.stage_requests
    assert waiting.receive("x", enlist_of("x")) and waiting.stage_requests


def test_a_joiner_has_waited_long_ten_heartbeats_after_its_first_request() -> None:
    context = context_of(decision_of(MEMBERS), now=100.0, heartbeat_s=2.0)
    waiting = waiting_of(context, x=join_of("x", 0))
    context.now = 119.9
    waiting.receive("x", join_of("x", 1))
    assert waiting.long_waiting() == set()
    context.now = 120.0
    assert waiting.long_waiting() == {"x"}, "it asked first at second 100"


def test_a_new_generation_of_a_joiner_waits_from_its_own_first_request() -> None:
    context = context_of(decision_of(MEMBERS), now=100.0)
    waiting = waiting_of(context, x=join_of("x", 0))
    context.now = 105.0
    waiting.receive("x", join_of("x", 0, generation=2))
    waiting.begin_slot()
    context.now = 110.0
    assert waiting.long_waiting() == set(), "the first process is forgotten"
    context.now = 115.0
    assert waiting.long_waiting() == {"x"}


def test_granted_requests_are_removed_in_the_next_slot() -> None:
    """x was let in; the life of y that was let in is an older one; z was given a stage; b has gone."""
    context = context_of(decision_of(MEMBERS))
    waiting = waiting_of(
        context,
        x=join_of("x", 0),
        y=join_of("y", 0, generation=2),
        w=join_of("w", 0),
        z=enlist_of("z"),
        v=enlist_of("v"),
    )
    for peer, generation in (("a", 1), ("b", 1), ("x", 1)):
        waiting.receive(peer, LeaveRequest(5, generation))
    for peer in "xyw":
        vouch_for(waiting, peer)
    members = (MEMBERS[0], Voter("x", 1, "X", 0), Voter("y", 1, "Y", 0))
    context.paxos.on_decided(decision_of(members, slot=6, assignments={"z": (0,)}))
    waiting.begin_slot()
    assert waiting.joiners.keys() == {"y", "w"}
    assert waiting.attested.keys() == {"y", "w"}
    assert waiting.stage_requests.keys() == {"v"}
    assert waiting.leaving == {"a": 1, "x": 1}
    context.now = 10.0
    assert waiting.long_waiting() == {"y", "w"}


def test_a_generation_that_is_not_in_the_view_need_not_leave() -> None:
    context = context_of(decision_of(MEMBERS))
    waiting = waiting_of(context)
    waiting.receive("b", LeaveRequest(5, 2))
    waiting.begin_slot()
    assert waiting.leaving == {}


def test_reports_are_kept_as_they_came() -> None:
    waiting = waiting_of(context_of(decision_of(MEMBERS)), x=join_of("x", 0, snapshots=(2,), spare=True))
    assert waiting.joiners["x"].report == report_of(snapshots=(2,), spare=True, parameter_hash="p")
