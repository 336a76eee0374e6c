"""Leading a slot with faults: averaging is repeated, members are excluded, work is planned again."""

from __future__ import annotations

from typing import Any

import pytest

from actors.run_events.planning import AveragingRestarted, MemberExcluded
from actors.steps.consensus.leader_messages import (
    AveragingStalled,
    Plan,
    ReadyToCommit,
    ReportUpdate,
    ResendOrder,
    StartAveraging,
)
from actors.steps.consensus.membership_messages import Abort
from actors.steps.consensus.messages import Accept
from actors.steps.recovery.transfer_messages import StateMismatch
from actors.steps.shared import events
from actors.steps.shared.effects import Failed
from tests.actors.steps.support.builders import (
    Desk,
    decision_of,
    done_by,
    lead,
    leading,
    notes,
    prepared_of,
    report_of,
    reported,
    sent,
    voters,
)

ABCD = voters(a=0, b=0, c=0, d=0)
CHANGE = decision_of(ABCD, slot=7)
"""Slot 8 is a's: 8 modulo 4. It has no shards; b, c and d work."""
COUNTED = {"b": (0, 1), "c": (2,), "d": (3,)}


def desk_of(workers: str = "bcd", **changes: Any) -> Desk:
    return leading(CHANGE, workers, stages=1, **changes)


def holding(desk: Desk, peer: str, counted: tuple[int, ...] = (), **changes: Any) -> list[Any]:
    """A member tells what it holds."""
    ballot = desk.paxos.promised
    return desk.hear(peer, ReportUpdate(8, ballot, report_of(counted=counted, **changes)))


def all_counted(desk: Desk) -> StartAveraging:
    """Everything comes through; returns the order that calls for the average."""
    effects: list[Any] = []
    for peer, indices in COUNTED.items():
        for index in indices:
            effects += desk.hear(peer, done_by(index, peer))
    return order_in(effects)


def order_in(effects: list[Any]) -> StartAveraging:
    return sent(effects, StartAveraging)[0][1]


def prepared(peer: str, number: int, **changes: Any) -> ReadyToCommit:
    return prepared_of(COUNTED[peer], at=(8, 0, number), **changes)


def all_prepared(desk: Desk, number: int, **changes: dict[str, Any]) -> list[Any]:
    effects: list[Any] = []
    for peer in COUNTED:
        effects += desk.hear(peer, prepared(peer, number, **changes.get(peer, {})))
    return effects


# Averaging


def test_if_averages_differ_averaging_is_repeated_twice_and_then_the_step_continues_with_one_of_them() -> None:
    desk = desk_of()
    number = all_counted(desk).number
    for _ in range(2):
        effects = all_prepared(desk, number, b={"average": "other"})
        assert order_in(effects).number == number + 1
        assert "have different averages" in notes(effects, "averaging")[0]
        number += 1
    effects = all_prepared(desk, number, b={"average": "other"})
    assert "reports another average" in notes(effects, "excluded")[0] and notes(effects, "excluded")[0].count("B") == 1
    assert sent(effects, Plan)[0][1].workers == ("c", "d")


def test_if_no_gradient_is_finite_the_run_fails_after_three_rounds() -> None:
    desk = desk_of()
    number = all_counted(desk).number
    for _ in range(3):
        effects = all_prepared(desk, number, **{peer: {"squares": float("nan")} for peer in COUNTED})
        number += 1
    assert isinstance(effects[-1], Failed) and "step 3 was not committed" in effects[-1].reason
    assert {to for to, _ in sent(effects, Abort)} == {"b", "c", "d"}


def test_of_three_replicas_one_with_other_parameters_is_told_excluded_and_its_work_repeated() -> None:
    desk = desk_of()
    effects = all_prepared(desk, all_counted(desk).number, d={"parameters": "q"})
    assert sent(effects, StateMismatch) == [("d", StateMismatch(3, "q"))]
    ((_, plan), *_) = sent(effects, Plan)
    assert plan.workers == ("b", "c")
    assert sorted(plan.routes.train) == [3]


def test_a_replica_that_stalls_averaging_twice_is_excluded() -> None:
    desk = desk_of()
    first = all_counted(desk)
    again = order_in(desk.hear("b", AveragingStalled(8, 0, first.number, ("d",))))
    assert (again.number, again.groups) == (first.number + 1, first.groups), "once more with all"
    assert not sent(desk.hear("b", AveragingStalled(8, 0, first.number, ("d",))), StartAveraging), (
        "about the round before"
    )
    effects = desk.hear("c", AveragingStalled(8, 0, again.number, ("d",)))
    assert "its part of the average is missing or not finite" in notes(effects, "excluded")[0]
    ((_, plan), *_) = sent(effects, Plan)
    assert plan.workers == ("b", "c") and 3 in plan.routes.train


def test_a_participant_outside_the_round_cannot_have_a_replica_excluded() -> None:
    desk = desk_of()
    number = all_counted(desk).number
    for _ in range(2):
        assert not desk.hear("x", AveragingStalled(8, 0, number, ("d",)))
    assert sent(all_prepared(desk, number), Accept)


def test_a_replica_that_is_not_ready_in_time_twice_is_excluded() -> None:
    """The first timeout is six minimum timeouts of ten seconds, three deep."""
    desk = desk_of()
    number = all_counted(desk).number
    desk.hear("b", prepared("b", number))
    desk.hear("c", prepared("c", number))
    assert not sent(desk.wait(179.0), StartAveraging)
    effects = desk.wait(1.0)
    assert order_in(effects).groups == {0: ("b", "c", "d")}
    assert reported(effects, AveragingRestarted) == [AveragingRestarted(3, "D was not ready in time")]
    desk.hear("b", prepared("b", number + 1))
    desk.hear("c", prepared("c", number + 1))
    effects = desk.wait(180.0)
    assert "it does not become ready to commit" in notes(effects, "excluded")[0]
    assert sent(effects, Plan)[0][1].workers == ("b", "c")


def test_each_replica_that_becomes_ready_restarts_the_timeout_of_the_others() -> None:
    desk = desk_of()
    number = all_counted(desk).number
    desk.wait(100.0)
    desk.hear("b", prepared("b", number))
    assert not sent(desk.wait(179.0), StartAveraging)
    assert sent(desk.wait(1.0), StartAveraging)


def test_a_replica_that_has_counted_other_microbatches_stops_the_round() -> None:
    desk = desk_of()
    all_counted(desk)
    assert not holding(desk, "d", (3,)), "the very same is no news"
    effects = holding(desk, "d", ())
    (event,) = reported(effects, AveragingRestarted)
    assert event == AveragingRestarted(3, "D has counted other microbatches than planned")
    ((_, plan), *_) = sent(effects, Plan)
    assert list(plan.routes.train) == [3]


def test_a_replica_that_loses_its_parameters_stops_the_round_only_if_it_is_in_it() -> None:
    desk = Desk("a", CHANGE, held=-1, stages=1)
    lead(desk, {"b": report_of(), "c": report_of(), "d": report_of(-1)})
    for peer, indices in (("b", (0, 1)), ("c", (2, 3))):
        for index in indices:
            desk.hear(peer, done_by(index, peer))
    assert not holding(desk, "d", held=-1)
    assert sent(holding(desk, "c", held=-1), Plan)[0][1].workers == ("b",)


def test_of_two_replicas_that_lose_each_other_while_averaging_one_is_excluded() -> None:
    desk = desk_of()
    all_counted(desk)
    effects = holding(desk, "b", (0, 1), unreachable=("d",))
    assert "it cannot reach others that it needs" in notes(effects, "excluded")[0]
    assert sent(effects, Plan)[0][1].workers == ("b", "c")


@pytest.mark.parametrize("gone", [False, True])
def test_a_replica_lost_while_averaging_stops_the_round_and_a_dead_one_is_first_removed_from_the_view(
    gone: bool,
) -> None:
    desk = desk_of()
    all_counted(desk)
    effects = desk.lose("d", gone=gone)
    assert reported(effects, AveragingRestarted) == [AveragingRestarted(3, "D cannot be reached")]
    if gone:
        ((_, proposal), *_) = sent(effects, Accept)
        assert [m.peer_id for m in proposal.decision.members] == ["a", "b", "c"]
    else:
        assert sent(effects, Plan)[0][1].workers == ("b", "c")


def test_the_loss_of_a_participant_outside_the_view_does_not_stop_the_round() -> None:
    desk = desk_of()
    desk.give(events.PeerUp("x"))
    all_counted(desk)
    assert not notes(desk.lose("x"), "averaging")


# Work


def test_a_new_plan_replaces_a_worker_that_is_lost() -> None:
    desk = desk_of()
    desk.hear("b", done_by(0, "b"))
    ((_, plan), *_) = sent(desk.lose("b", gone=False), Plan)
    assert plan.workers == ("c", "d") and plan.number == 2
    assert sorted(plan.routes.train) == [0, 1, 2, 3]


def test_a_worker_that_is_back_gets_work_again() -> None:
    desk = desk_of()
    desk.lose("b", gone=False)
    effects = desk.give(events.PeerUp("b"))
    assert [to for to, _ in sent(effects, Plan)] == ["b"], "the last order, which it may have missed"
    assert sent(holding(desk, "b"), Plan)[0][1].workers == ("b", "c", "d")


def test_a_report_without_a_change_leads_to_no_new_plan() -> None:
    desk = desk_of()
    assert not holding(desk, "b")
    assert sent(holding(desk, "b", (1,)), Plan), "it has counted something that the leader did not know of"
    assert not holding(desk, "b", (1, 2), generation=2), "the report of another generation does not count"


def test_a_replica_that_counted_the_same_as_another_is_reset_before_averaging() -> None:
    desk = desk_of()
    holding(desk, "b", (0, 1))
    ((_, plan), *_) = sent(holding(desk, "c", (1,)), Plan)
    assert plan.reset == ("c",)
    for peer, index in (("d", 2), ("d", 3)):
        assert not sent(desk.hear(peer, done_by(index, peer)), StartAveraging)
    assert not holding(desk, "c", (1,), last_order=plan.number - 1), "as before the order"
    effects = holding(desk, "c", (), last_order=plan.number)
    assert order_in(effects).counted == {"b": (0, 1), "c": (), "d": (2, 3)}


def test_a_replica_that_does_not_confirm_its_reset_is_excluded() -> None:
    """Nothing came through for six floors of ten seconds, four deep."""
    desk = desk_of()
    holding(desk, "b", (0, 1))
    holding(desk, "c", (1,))
    effects = desk.wait(240.0)
    assert "it does not confirm that it has discarded its gradients" in notes(effects, "excluded")[0]
    assert sent(effects, Plan)[-1][1].workers == ("b", "d")
    desk.hear("d", done_by(2, "d"))
    assert order_in(desk.hear("d", done_by(3, "d"))).groups == {0: ("b", "d")}


def test_if_no_microbatch_is_completed_all_start_again_with_twice_the_time() -> None:
    desk = desk_of()
    before = sent(desk.begun, Plan)[0][1]
    ((_, plan), *_) = sent(desk.wait(240.0), Plan)
    assert plan.routes.train.keys() == before.routes.train.keys()
    assert all(row[:3] == (8, 0, plan.number) for row in plan.routes.train.values()), "all start again"
    assert not sent(desk.wait(479.0), Plan)
    assert sent(desk.wait(1.0), Plan)


def test_the_last_order_is_sent_again_to_a_member_that_missed_it() -> None:
    desk = desk_of()
    assert [(to, order.number) for to, order in sent(desk.hear("c", ResendOrder(8, 0)), Plan)] == [("c", 1)]
    all_counted(desk)
    assert [(to, order.number) for to, order in sent(desk.hear("c", ResendOrder(8, 0)), StartAveraging)] == [("c", 2)]


def test_nonsense_about_an_earlier_round_excludes_nobody() -> None:
    desk = desk_of()
    number = all_counted(desk).number
    assert not reported(desk.hear("b", prepared("b", number - 1, tokens_per_s=-1.0)), MemberExcluded)
    assert reported(desk.hear("b", prepared("b", number, tokens_per_s=-1.0)), MemberExcluded)


def test_while_a_commit_is_voted_on_the_leader_waits_for_no_microbatch_and_no_average() -> None:
    desk = desk_of()
    assert sent(all_prepared(desk, all_counted(desk).number), Accept)
    assert not any(desk.core.context.timeouts.is_running((timer,)) for timer in ("done", "prepared"))
