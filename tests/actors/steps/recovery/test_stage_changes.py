"""What a change does to stages: newcomers are given one, leavers go in turn, a replica of a rich stage moves."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from actors.run_events.planning import ReplicaMoved, ReplicaSucceeds, StageAssigned
from actors.steps.consensus.membership_messages import LeaveRequest
from actors.steps.recovery.admission_queue import StageDenial
from actors.steps.shared.stage_assignment import groups_error
from tests.actors.steps.recovery.test_view_change import LOG, MEMBERS, Table
from tests.actors.steps.support.builders import enlist_of, report_of, voters

ALONE: dict[str, Any] = {"assignments": {m.peer_id: (m.stage,) for m in MEMBERS}}
"""Nobody is on the way."""


def speeds(table: Table, **given: float) -> Table:
    table.context.speeds.learn(given)
    return table


# Assignments


def test_a_participant_without_a_stage_is_assigned_to_the_slowest_one() -> None:
    """Stage 0 does 3 + 3, and 2 more on the way; stage 1 does 2 + 2, and 2 on the way."""
    table = speeds(Table(), a=3.0, b=3.0, c=2.0, d=2.0, x=2.0, y=2.0)
    table.waiting.receive("z", enlist_of("z"))
    change = table.change()
    assert change.decision is not None
    assert change.decision.assignments == {**LOG, "z": (1,)}
    assert (change.decision.view_number, change.decision.members) == (2, MEMBERS), "no voter has come or gone"
    assert change.events == (StageAssigned("Z", 1, spare=False),)
    assert change.denied == {}


def test_several_new_participants_are_spread_over_the_stages() -> None:
    """All do one token/s: 2 and 2, so the first goes to stage 0, the second to stage 1."""
    table = Table(ALONE)
    table.waiting.receive("y", enlist_of("y"))
    table.waiting.receive("z", enlist_of("z"))
    table.waiting.receive("x", enlist_of("x"))
    assert table.after().assignments == {**ALONE["assignments"], "y": (0,), "z": (1,), "x": (0,)}


def test_leaving_members_do_not_count_for_the_speed_of_their_stage() -> None:
    table = Table(ALONE)
    table.waiting.receive("d", LeaveRequest(5, 1))
    table.waiting.receive("z", enlist_of("z"))
    assert table.after(spent=True).assignments["z"] == (1,)


def test_spares_are_spread_over_the_stages_by_the_number_of_spares() -> None:
    """Stage 0 has a spare, y; so z stands by at stage 1, however slow stage 0 is."""
    table = speeds(Table({"spares": ("y",)}), a=0.1, b=0.1, c=9.0, d=9.0)
    table.waiting.receive("z", enlist_of("z", spare=True))
    after = table.after()
    assert (after.assignments["z"], after.spares) == ((1,), ("y", "z"))
    assert table.change().events == (StageAssigned("Z", 1, spare=True),)


def test_two_new_spares_are_assigned_to_different_stages() -> None:
    table = Table(ALONE)
    for peer in "yzx":
        table.waiting.receive(peer, enlist_of(peer, spare=True))
    after = table.after()
    assert (after.assignments["y"], after.assignments["z"]) == ((0,), (1,))
    assert after.spares == ("x", "y", "z"), "in order"


@pytest.mark.parametrize(("usable", "gone"), [("abcdxy", ""), ("abcdxyz", "z")], ids=["cannot be reached", "dead"])
def test_an_unreachable_participant_is_assigned_no_stage(usable: str, gone: str) -> None:
    table = Table()
    table.waiting.receive("z", enlist_of("z"))
    table.context.peers.reachable, table.context.peers.gone = set(usable), dict.fromkeys(gone, "dead")
    assert table.change().decision is None


def test_a_repeated_request_does_not_change_the_assigned_stage() -> None:
    table = Table()
    table.waiting.receive("x", enlist_of("x", wish=0))
    assert table.change().decision is None


def test_a_participant_that_fits_no_stage_is_denied_and_others_are_assigned() -> None:
    table = Table(ALONE, stage_bytes=(100, 200))
    table.waiting.receive("y", enlist_of("y", memory=50))
    table.waiting.receive("z", enlist_of("z", memory=150))
    change = table.change()
    assert change.denied == {"y": StageDenial.NO_FIT}
    assert change.decision is not None and change.decision.assignments == {**ALONE["assignments"], "z": (0,)}
    alone = Table(ALONE, stage_bytes=(100, 200))
    alone.waiting.receive("y", enlist_of("y", memory=50))
    assert (alone.change().decision, alone.change().denied) == (None, {"y": StageDenial.NO_FIT})


def test_of_two_participants_with_one_ticket_the_first_gets_a_stage() -> None:
    table = Table(ALONE)
    table.context.peers.tickets = dict.fromkeys("yz", "t")
    table.waiting.receive("z", enlist_of("z"))
    table.waiting.receive("y", enlist_of("y"))
    change = table.change()
    assert change.decision is not None and change.decision.tickets == {"t": "z"}
    assert "y" not in change.decision.assignments and change.denied == {"y": StageDenial.TICKET_USED}
    later = Table(ALONE | {"tickets": {"t": "z"}})
    later.context.peers.tickets = {"y": "t"}
    later.waiting.receive("y", enlist_of("y"))
    assert later.change().denied == {"y": StageDenial.TICKET_USED}


@pytest.mark.parametrize(("second", "stage"), [("g/2", 0), ("h/2", 1)])
def test_machines_with_tickets_of_one_group_have_one_share_together(second: str, stage: int) -> None:
    table = Table(ALONE, max_share=0.5)
    table.context.peers.tickets = {"z": "g/1", "y": second}
    table.waiting.receive("z", enlist_of("z", wish=0))
    table.waiting.receive("y", enlist_of("y", wish=1))
    after = table.after()
    assert (after.assignments["z"], after.assignments["y"]) == ((0,), (stage,))
    both = replace(after, assignments={**after.assignments, "y": (1,)})
    assert bool(groups_error(table.context.setup, table.context.decision, both)) is (second == "g/2"), (
        "voters refuse it"
    )


def test_a_request_that_is_repeated_after_its_decision_gets_no_second_stage() -> None:
    table = Table(ALONE)
    table.context.peers.tickets = {"z": "t"}
    table.waiting.receive("z", enlist_of("z", wish=0))
    later = Table(ALONE | {"tickets": table.after().tickets, "assignments": table.after().assignments})
    later.context.peers.tickets = {"z": "t"}
    later.waiting.receive("z", enlist_of("z", wish=1))
    assert later.change().decision is None


def test_a_preferred_stage_is_assigned() -> None:
    table = Table(ALONE)
    table.waiting.receive("z", enlist_of("z", wish=1))
    assert table.after().assignments["z"] == (1,)


# Leaving


def leaving(table: Table, **generations: int) -> Table:
    for peer, generation in generations.items():
        table.waiting.receive(peer, LeaveRequest(5, generation))
    return table


def test_a_member_leaves_before_anything_is_counted() -> None:
    assert leaving(Table(), d=1).view() == "abc"


def test_no_member_leaves_while_something_is_counted_or_averaged() -> None:
    assert leaving(Table(), d=1).change(spent=True).decision is None
    assert leaving(Table(), d=1).change(idle=False).decision is None


def test_of_two_replicas_that_want_to_leave_one_stays() -> None:
    assert leaving(Table(), c=1, d=1).view() == "abd"
    assert leaving(Table(), d=1, c=1).view() == "abc", "the first who asked goes"
    assert leaving(Table(), a=1, d=1).view() == "bc", "of two stages one each may go"


def test_the_last_replica_that_can_serve_a_stage_stays() -> None:
    table = leaving(Table(), d=1)
    table.member_reports.reports["c"] = report_of(held=2)
    assert table.change().decision is None, "c does not hold the parameters"


def test_the_last_member_with_the_corpus_stays() -> None:
    table = leaving(Table(), d=1)
    table.member_reports.reports |= dict.fromkeys("abc", report_of(data_ok=False))
    assert table.change().decision is None
    table.member_reports.reports["a"] = report_of()
    assert table.view() == "abc"


def test_only_the_generation_in_the_view_can_leave_it() -> None:
    assert leaving(Table(), d=2).change().decision is None
    assert leaving(Table(), z=1).change().decision is None, "z has none"


# Moving


def rich(**changes: Any) -> Table:
    """Stage 0 has a, b and two more of one token/s, stage 1 only e; all has been quiet for long."""
    members = voters(a=0, b=0, c=0, d=0, e=1)
    table = Table(ALONE, rebalance=True)
    log: dict[str, tuple[int, ...]] = {m.peer_id: (m.stage,) for m in members}
    table.before = type(table.before)(6, 3, members, 30, assignments=log, **changes)
    table.context.paxos.on_decided(table.before)
    table.context.peers.reachable |= {"e"}
    table.context.now = 100.0
    for peer in "abcde":
        table.member_reports.reports[peer] = report_of(held=30)
    return table


def test_a_replica_that_moves_leaves_the_view_and_is_assigned_to_the_slowest_stage() -> None:
    table = rich()
    change = table.change()
    assert change.decision is not None
    assert "".join(m.peer_id for m in change.decision.members) == "bcde"
    assert change.decision.view_number == 4
    assert change.decision.assignments == {**table.before.assignments, "a": (0, 1)}
    assert change.events == (ReplicaMoved("A (stage 0)", 1, before=1.0, after=2.0),)


def test_no_replica_moves_once_something_is_counted_or_averaged() -> None:
    assert rich().change(spent=True).decision is None
    assert rich().change(idle=False).decision is None


def test_a_replica_takes_the_place_of_the_last_one_of_a_stage_that_wants_to_leave() -> None:
    table = speeds(rich(), a=5.0, b=1.0, c=1.0, d=3.0, e=1.0)
    table.waiting.receive("e", LeaveRequest(5, 1))
    change = table.change()
    assert change.decision is not None
    assert change.decision.assignments == {**table.before.assignments, "a": (0, 1)}, "5 here, 5 there is the best"
    assert "".join(member.peer_id for member in change.decision.members) == "bcde", "e stays until a has the state"
    assert change.events == (ReplicaSucceeds("A (stage 0)", 1, "E (stage 1)"),)
    assert table.change(spent=True).decision is None


def test_nobody_is_sent_if_that_would_empty_another_stage_or_moves_are_disabled() -> None:
    both = rich()
    for peer in "abce":
        both.waiting.receive(peer, LeaveRequest(5, 1))
    assert both.after().assignments == both.before.assignments
    fixed = leaving(Table(ALONE), c=1, d=1)
    assert fixed.after().assignments == fixed.before.assignments


def test_no_replica_moves_while_the_view_changes() -> None:
    dying = rich()
    dying.context.peers.gone["d"] = "dead"
    assert dying.after().assignments == dying.before.assignments


def test_no_replica_moves_while_a_member_does_not_compute() -> None:
    table = rich()
    table.member_reports.reports["e"] = report_of(held=29)
    assert table.change().decision is None
