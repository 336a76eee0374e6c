"""From a replica's gradient to its report: the gradient holds exactly what the order says, or there is no report."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.consensus.leader_messages import Heartbeat, ReadyToCommit
from actors.steps.shared.effects import Discard, ExportGradient
from actors.steps.shared.events import GradientExported
from tests.actors.steps.member.ordered import EXPORTED, LEADER, SLOT, TRAFFIC, Follower, average
from tests.actors.steps.support.parts import STEP, clear, hash_of_average, mail, vector, wanted


def averaging() -> Follower:
    """s1a has counted 4, and is asked for exactly that."""
    one = Follower(4)
    one.follow(average(4))
    clear(one.context)
    return one


def prepared(one: Follower) -> list[ReadyToCommit]:
    assert {to for to, _ in mail(one.context, ReadyToCommit)} <= {LEADER}
    return [message for _, message in mail(one.context, ReadyToCommit)]


def test_a_ready_report_names_the_average_and_its_parameters() -> None:
    one = averaging()
    one.worker.tokens_per_s = 50.0
    one.orders.exported(EXPORTED)
    assert prepared(one) == [
        ReadyToCommit(SLOT, 0, 2, hash_of_average(vector(1, 2), 1), 5.0, "parameters", (4,), 50.0, TRAFFIC)
    ]
    assert one.averaging.order is None, "it is told once"
    one.orders.report_average()
    assert len(prepared(one)) == 1


def test_counted_microbatches_are_reported_in_order() -> None:
    one = Follower(6, 4)
    one.follow(average(6, 4))
    one.orders.exported(replace(EXPORTED, counted=frozenset({4, 6})))
    assert [report.counted for report in prepared(one)] == [(4, 6)]


def test_with_other_replicas_the_report_waits_for_their_slices() -> None:
    one = Follower(4)
    one.follow(average(4, groups={1: ("s1a", "s1b")}))
    one.orders.exported(EXPORTED)
    one.averaging.slice("s1b", GradientSlice(STEP, SLOT, 0, 2, AllReducePhase.SCATTER, 0), vector(10))
    one.orders.report_average()
    assert prepared(one) == []
    one.averaging.slice("s1b", GradientSlice(STEP, SLOT, 0, 2, AllReducePhase.GATHER, 1), vector(3))
    one.orders.report_average()
    assert [(report.average_hash, report.sum_of_squares) for report in prepared(one)] == [
        (hash_of_average(vector(11, 3), 2), 130.0)
    ]


def test_an_average_of_an_earlier_round_is_not_reported_for_this_one() -> None:
    one = averaging()
    one.orders.exported(EXPORTED)
    clear(one.context)
    one.follow(average(4, number=3, groups={1: ("s1a", "s1b")}))
    one.orders.exported(replace(EXPORTED, number=2))
    assert one.averaging.completed is not None
    one.orders.report_average()
    assert prepared(one) == []


@pytest.mark.parametrize(
    "event",
    [replace(EXPORTED, step=STEP - 1), replace(EXPORTED, number=0), replace(EXPORTED, number=2)],
    ids=["another step", "an earlier request", "a later request"],
)
def test_a_gradient_of_another_request_changes_nothing(event: GradientExported) -> None:
    one = averaging()
    one.orders.exported(event)
    assert prepared(one) == [] and one.averaging.order is not None and one.worker.paused
    one.orders.exported(EXPORTED)
    assert len(prepared(one)) == 1


def test_a_gradient_without_a_round_changes_nothing() -> None:
    one = Follower(4)
    one.orders.exported(EXPORTED)
    assert prepared(one) == [] and one.told == 0


def test_a_gradient_that_holds_more_than_the_order_says_ends_the_round() -> None:
    """One that was under way was counted between the order and the export."""
    one = averaging()
    one.worker.counted[6] = 0.5
    one.orders.exported(replace(EXPORTED, counted=frozenset({4, 6})))
    assert prepared(one) == [] and one.averaging.order is None
    assert not one.worker.paused and one.told == 1
    assert set(one.worker.counted) == {4, 6} and Discard() not in one.context.out


def test_shards_that_hold_something_else_than_was_counted_are_reset() -> None:
    one = averaging()
    one.orders.exported(replace(EXPORTED, counted=frozenset({6})))
    assert one.worker.counted == {} and Discard() in one.context.out
    assert prepared(one) == [] and not one.worker.paused and one.told == 1
    assert wanted(one.context, ExportGradient) == []


def test_if_nothing_should_be_counted_reset_shards_fit() -> None:
    one = Follower()
    one.follow(average())
    clear(one.context)
    one.orders.exported(replace(EXPORTED, counted=frozenset({6})))
    assert Discard() in one.context.out and one.told == 0
    (export,) = wanted(one.context, ExportGradient)
    one.orders.exported(replace(EXPORTED, number=export.number, counted=frozenset()))
    assert [report.counted for report in prepared(one)] == [()]


def test_a_closing_step_reports_without_an_average() -> None:
    """The run has three steps, 0 to 2: in step 3 there is nothing to average, whatever was counted."""
    one = Follower(4, steps=STEP)
    one.follow(average())
    assert prepared(one) == [ReadyToCommit(SLOT, 0, 2, "", 0.0, "parameters", (4,), 0.0, TRAFFIC)]
    assert wanted(one.context, ExportGradient) == []
    last = Follower(steps=STEP + 1)
    last.follow(average())
    assert prepared(last) == [] and len(wanted(last.context, ExportGradient)) == 1


def test_a_stopped_round_reports_nothing() -> None:
    one = averaging()
    one.averaging.stop()
    one.orders.exported(EXPORTED)
    one.orders.report_average()
    assert prepared(one) == []


def test_a_report_is_repeated_ever_more_rarely_while_the_leader_waits_and_the_average_is_here() -> None:
    one, reports = averaging(), []
    one.orders.exported(EXPORTED)
    for heartbeat in range(1, 17):
        if heartbeat == 9:
            one.orders.shards_lost()
        one.follow(Heartbeat(SLOT, 0, 2, wants_reports=False))
        reports.append(len(prepared(one)))
    assert reports == [1, 2, 2, 3, 3, 3, 3] + [4] * 9
