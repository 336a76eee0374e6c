"""Following the leader: which orders are followed, and what is answered to those that do not fit."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.consensus.leader_messages import Heartbeat, Plan, ReadyToCommit, ResendOrder, StartAveraging
from actors.steps.consensus.planned_route import SlowLink
from actors.steps.pipeline.messages import Backward, Forward
from actors.steps.shared.effects import Discard, ExportGradient
from actors.steps.shared.events import Received
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import PendingUpdate
from tests.actors.steps.member.ordered import EXPORTED, LEADER, SLOT, Follower, average, plan
from tests.actors.steps.support.parts import PLAN, STEP, finish, forward, jobs, mail, vector, voters, wanted, way


def beat(number: int = 1, *, asks: bool = False, resigns: bool = False) -> Heartbeat:
    return Heartbeat(SLOT, 0, number, asks, resigns)


ROUTES = {(Purpose.TRAIN, 7): way("s0a", "s1b", origin="s1a", plan=(SLOT, 0, 2))}


def test_a_plan_names_workers_and_routes_which_the_origins_follow() -> None:
    one = Follower()
    one.follow(plan(workers=("s0a", "s1a"), routes=one.context.route_table(ROUTES)))
    assert one.context.plan.workers == {"s0a", "s1a"}
    assert one.context.plan.routes == ROUTES
    assert one.context.plan.last_plan == one.context.plan.last_order == (SLOT, 0, 2)
    assert [(to, message.index) for to, message in mail(one.context, Forward)] == [("s0a", 7)]
    assert one.told == 0


@pytest.mark.parametrize(
    ("order", "followed"),
    [
        (plan(2), True),
        (plan(1), False),  # it was followed already
        (plan(0), False),
        (plan(1, ballot=1), True),
        (plan(1, slot=SLOT + 1), True),
        (plan(9, slot=SLOT - 1), False),
        (plan(2, step=STEP + 1), False),
        (plan(2, step=STEP - 1), False),
    ],
)
def test_an_order_replaces_earlier_ones_of_this_step(order: Plan, followed: bool) -> None:
    one = Follower()
    one.follow(replace(order, routes=one.context.route_table(ROUTES)))
    assert (one.context.plan.routes == ROUTES) is followed


@pytest.mark.parametrize("order", [plan(3), average(9, number=3)], ids=["plan", "average"])
def test_a_newer_order_ends_the_averaging_under_way(order: Plan | StartAveraging) -> None:
    one = Follower(4)
    one.follow(average(4))
    assert one.worker.paused and one.averaging.order is not None
    one.follow(order)
    assert not one.worker.paused and one.averaging.order is None
    one.orders.exported(EXPORTED)
    assert mail(one.context, ReadyToCommit) == []


def test_a_replica_that_must_reset_discards_its_gradients_and_reports_it() -> None:
    one = Follower(4)
    one.follow(plan(reset=("s1a",)))
    assert one.worker.counted == {} and Discard() in one.context.out and one.told == 1
    other = Follower(4)
    other.follow(plan(reset=("s1b",)))
    assert other.worker.counted == {4: 0.5} and other.told == 0


def test_a_stage_stops_microbatches_that_a_plan_gives_another_route() -> None:
    one = Follower()
    one.worker.forward("s0a", forward(4, 1, way("s0a", "s1a", plan=(SLOT, 0, 2))), ("in",))
    (job,) = jobs(one.context)
    one.follow(plan())
    finish(one.worker, job)
    assert one.worker.counted == {4: 0.0} and mail(one.context, Backward) == []


@pytest.mark.parametrize(
    ("works", "held", "tells"),
    [
        (True, STEP, False),
        (True, STEP - 1, True),  # the leader counts on a member that cannot work
        (False, STEP, True),  # and here not on one that can
        (False, STEP - 1, False),
    ],
)
@pytest.mark.parametrize("kind", ["plan", "beat"])
def test_a_leader_with_a_wrong_view_of_this_member_gets_a_report(
    works: bool, held: int, tells: bool, kind: str
) -> None:
    one = Follower()
    one.context.held.commit = held
    workers = ("s0a", "s0b", "s1b", *(["s1a"] if works else []))
    if kind == "plan":
        one.follow(plan(workers=workers))
    else:
        one.context.plan.workers = frozenset(workers)
        one.follow(beat())
    assert one.told == tells


def test_a_member_that_applies_an_update_does_not_report_that_it_is_behind() -> None:
    one = Follower()
    one.context.held.commit, one.context.held.applying = STEP - 1, PendingUpdate(STEP, vector(1), 1.0, (), 1)
    one.follow(beat())
    assert one.told == 0


@pytest.mark.parametrize(
    ("heard", "asks", "again", "tells"),
    [
        (beat(1), False, 0, 0),
        (beat(2), False, 1, 0),  # an order that did not arrive
        (beat(0), False, 0, 0),  # none was given
        (Heartbeat(SLOT, 1, 0, False), False, 0, 0),
        (Heartbeat(SLOT, 1, 1, False), False, 1, 0),
        (beat(1, asks=True), True, 0, 1),
        (beat(2, asks=True), True, 1, 0),  # the order comes first
    ],
)
def test_a_heartbeat_reveals_missed_orders_and_requests_reports(
    heard: Heartbeat, asks: bool, again: int, tells: int
) -> None:
    one = Follower()
    one.follow(heard)
    assert mail(one.context, ResendOrder) == [(LEADER, ResendOrder(heard.slot, heard.ballot))] * again
    assert one.told == tells
    assert one.context.plan.last_order == PLAN, "a beat is no order"


def test_a_leader_that_steps_down_is_replaced_by_voters() -> None:
    one = Follower()
    one.follow(beat(2, resigns=True))
    assert one.resigned == [True] and mail(one.context, ResendOrder) == []
    outside = Follower(decided={"members": voters(2)})
    outside.follow(beat(2, resigns=True))
    assert outside.resigned == []


@pytest.mark.parametrize("counted", [(4, 6), (6, 4)])
def test_a_replica_that_counted_what_the_order_says_exports_its_gradient(counted: tuple[int, ...]) -> None:
    one = Follower(4, 6)
    one.follow(average(*counted))
    assert len(wanted(one.context, ExportGradient)) == 1 and one.worker.paused and one.told == 0


@pytest.mark.parametrize("counted", [(), (4,), (4, 6, 7), (4, 7)], ids=str)
def test_a_replica_that_counted_something_else_reports_it_instead_of_averaging(counted: tuple[int, ...]) -> None:
    one = Follower(4, 6)
    one.follow(average(*counted))
    assert wanted(one.context, ExportGradient) == [] and not one.worker.paused and one.told == 1


def test_a_replica_that_counted_nothing_may_be_missing_in_the_order() -> None:
    for order in (average(), average(counted={})):
        one = Follower()
        one.follow(order)
        assert len(wanted(one.context, ExportGradient)) == 1


def test_a_replica_outside_the_group_or_with_other_parameters_does_not_average() -> None:
    for groups, held in (({1: ("s1b",)}, STEP), ({0: ("s1a",)}, STEP), ({1: ("s1a",)}, STEP - 1)):
        one = Follower(4)
        one.context.held.commit = held
        one.follow(average(4, groups=groups))
        assert wanted(one.context, ExportGradient) == [] and one.told == 0
        assert one.context.plan.last_order == (SLOT, 0, 2)


def test_an_order_to_average_waits_for_the_update_under_way() -> None:
    one = Follower()
    one.context.held.commit, one.context.held.applying = STEP - 1, PendingUpdate(STEP, vector(1), 1.0, (), 1)
    slot = one.context.paxos.slot
    order = average(slot=slot)
    one.dispatcher.handle(Received(LEADER, order))
    assert one.context.plan.last_order == PLAN, "it can be followed when it comes again"
    one.context.held.commit, one.context.held.applying = STEP, None
    one.context.parameters_changed()
    one.dispatcher.handle(Received(LEADER, Heartbeat(slot, 0, 0, False)))
    assert one.context.plan.last_order == (slot, 0, 2) and one.averaging.order == order
    other = Follower()
    other.context.held.commit, other.context.held.applying = STEP - 1, PendingUpdate(STEP, vector(1), 1.0, (), 1)
    other.dispatcher.handle(Received(LEADER, plan(3, slot=slot)))
    assert other.context.plan.last_order == (slot, 0, 3), "a plan does not wait"


@pytest.mark.parametrize("liars", [0, 1])
def test_what_a_leader_says_about_stragglers_is_believed_only_among_friends(liars: int) -> None:
    one, links = Follower(decided={"liars": liars}), (SlowLink(("s0a", "s1b"), STEP),)
    one.worker.tokens_per_s = 50.0
    one.follow(plan(slow_links=links, slow_workers={"s1a": 5.0, "s0a": 1.0}))
    assert (one.context.speeds.slow_links, one.worker.tokens_per_s) == (((), 50.0) if liars else (links, 5.0))
