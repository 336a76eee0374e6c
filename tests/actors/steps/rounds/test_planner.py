"""What is missing in a step, and the plan that assigns it."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from actors.run_events.planning import CountedTwice, MicrobatchesRepeated
from actors.steps.consensus.leader_messages import Plan
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.pipeline.messages import MicrobatchDone, MicrobatchLate
from actors.steps.rounds.exact_planner import Planner, RemainingWork
from actors.steps.rounds.kind import RoundKinds
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import StepContext
from sharding.config import AveragingConfig
from tests.actors.steps.support.builders import context_of, decision_of, done_by, report_of, reported, survey_of, voters

MEMBERS = voters(a=0, b=0, c=1, d=1)


def table(step: int = 3, **changes: Any) -> tuple[StepContext, MemberReports, Planner]:
    """All hold the step's parameters, and none has counted a microbatch."""
    context = context_of(decision_of(MEMBERS, step=step), **changes)
    member_reports = survey_of(context, **{peer: report_of(held=step) for peer in "abcd"})
    return context, member_reports, Planner(context, member_reports)


def done(index: int, *route: str, purpose: Purpose = Purpose.TRAIN, loss: float = 1.0) -> MicrobatchDone:
    return done_by(index, *route[::-1], purpose=purpose, loss=loss)


@pytest.mark.parametrize(
    ("step", "every", "count", "left"),
    [
        (3, 0, 2, RemainingWork([0, 1, 2, 3], [])),
        (3, 3, 2, RemainingWork([0, 1, 2, 3], [0, 1])),
        (4, 3, 2, RemainingWork([0, 1, 2, 3], [])),
        (6, 3, 1, RemainingWork([0, 1, 2, 3], [0])),
        (0, 3, 2, RemainingWork([0, 1, 2, 3], [0, 1])),
        (10, 3, 2, RemainingWork([], [0, 1])),
        (10, 0, 2, RemainingWork([], [])),
        (9, 10, 2, RemainingWork([0, 1, 2, 3], [])),
    ],
    ids=["no validation", "the third", "the fourth", "the sixth", "the first", "the end", "end without", "last step"],
)
def test_each_nth_step_and_the_closing_step_validate_and_the_closing_step_does_not_train(
    step: int, every: int, count: int, left: RemainingWork
) -> None:
    _, _, planner = table(step, steps=10, validate_every=every, validation_microbatches=count)
    planner.reset_double_counts(1)
    assert planner.remaining() == left
    assert bool(left) is bool(left.train or left.validate)
    assert planner.closing is (step == 10)


@pytest.mark.parametrize(
    ("interval", "in_plan", "wanted"),
    [(4, (), (3.0,)), (1, (), ()), (4, (3.0,), ())],
)
def test_the_order_to_average_has_a_local_rounds_validation_if_no_plan_has_had_it(interval, in_plan, wanted):
    decision = decision_of(MEMBERS, step=4)
    averaging = AveragingConfig(interval=interval)
    context = context_of(decision, validate_every=1, validation_microbatches=1, averaging=averaging)
    planner = RoundKinds(context).exact.planner(survey_of(context, **{peer: report_of(held=4) for peer in "abcd"}))
    planner.completed(done(0, "c", purpose=Purpose.VALIDATE, loss=3.0))
    context.plan.validated = in_plan
    assert planner.unannounced_losses == wanted


def test_completed_microbatches_do_not_remain() -> None:
    _, _, planner = table(validate_every=1, validation_microbatches=2)
    planner.reset_double_counts(1)
    planner.completed(done(1, "c", "a"))
    planner.completed(done(1, "d", purpose=Purpose.VALIDATE, loss=3.0))
    assert planner.remaining() == RemainingWork([0, 2, 3], [0])
    planner.completed(done(0, "c", purpose=Purpose.VALIDATE, loss=5.0))
    planner.completed(done(0, "d", purpose=Purpose.VALIDATE, loss=9.0))
    assert planner.validated == [5.0, 3.0], "in order of indices; the first word about each counts"


def test_the_last_validation_counts_although_a_worker_of_its_plan_has_become_unreachable() -> None:
    context, member_reports, planner = table(10, steps=10, validate_every=3, validation_microbatches=2)
    planner.reset_double_counts(1)
    planner.plan(1, planner.remaining())
    context.peers.reachable -= {"d"}
    assert member_reports.forget_unreachable() == ["d"]
    planner.completed(done(0, "c", "a", purpose=Purpose.VALIDATE, loss=3.0))
    assert planner.validated == [3.0]


def follow(context: StepContext, plan: Plan) -> dict[int, PlannedRoute]:
    """The leader follows its own plan, too; returns the routes of training microbatches."""
    context.adopt_plan((plan.slot, plan.ballot, plan.number), plan.routes)
    return {index: route for (purpose, index), route in context.plan.routes.items() if purpose is Purpose.TRAIN}


def test_a_plan_has_a_route_for_each_microbatch_and_names_the_workers() -> None:
    context, _, planner = table()
    planner.reset_double_counts(7)
    assert not planner.planned
    plan = planner.plan(7, planner.remaining())
    assert planner.planned
    assert (plan.slot, plan.ballot, plan.number, plan.step) == (6, 0, 7, 3)
    routes = follow(context, plan)
    assert sorted(routes) == [0, 1, 2, 3] and plan.routes.validate == {}
    for route in routes.values():
        assert route.plan == (6, 0, 7) and route.origin == route.replicas[0] in "ab" and route.replicas[1] in "cd"
    assert (plan.workers, plan.reset) == (("a", "b", "c", "d"), ())
    assert not context.out


def test_a_plan_distributes_microbatches_by_the_reported_speeds() -> None:
    context, member_reports, planner = table(num_microbatches=16)
    member_reports.reports["a"] = report_of(tokens_per_s=30.0)
    member_reports.reports["b"] = report_of(tokens_per_s=10.0)
    planner.reset_double_counts(1)
    origins = Counter(route.origin for route in follow(context, planner.plan(1, planner.remaining())).values())
    assert 11 <= origins["a"] <= 13


def test_a_partly_counted_microbatch_returns_to_the_replicas_that_have_counted_it() -> None:
    context, member_reports, planner = table(num_microbatches=8)
    member_reports.take("b", report_of(counted=range(8)))
    member_reports.take("d", report_of(counted=(0,)))
    planner.reset_double_counts(7)
    routes = follow(context, planner.plan(7, planner.remaining()))
    assert sorted(routes) == [1, 2, 3, 4, 5, 6, 7]
    assert {route.replicas[0] for route in routes.values()} == {"b"}
    assert {route.replicas[1] for route in routes.values()} == {"c", "d"}
    assert reported(context.out, MicrobatchesRepeated) == [MicrobatchesRepeated(3, (1, 2, 3, 4, 5, 6, 7))]


def planned(**changes: Any) -> tuple[StepContext, MemberReports, Planner, dict[int, PlannedRoute]]:
    """The leader's first plan is under way."""
    context, member_reports, planner = table(**changes)
    planner.reset_double_counts(1)
    return context, member_reports, planner, follow(context, planner.plan(1, planner.remaining()))


def next_plan(context: StepContext, planner: Planner, number: int = 2) -> dict[int, PlannedRoute]:
    planner.reset_double_counts(number)
    return follow(context, planner.plan(number, planner.remaining()))


def test_microbatches_under_way_keep_their_routes_in_later_plans() -> None:
    context, _, planner, routes = planned()
    assert next_plan(context, planner) == routes


def test_only_routes_through_a_lost_worker_change_and_only_in_its_stage() -> None:
    context, member_reports, planner, routes = planned(num_microbatches=16)
    context.peers.reachable.discard("c")
    assert member_reports.forget_unreachable() == ["c"]
    for index, route in next_plan(context, planner).items():
        before = routes[index]
        assert route == (
            before if before.replicas[1] == "d" else PlannedRoute((6, 0, 2), before.origin, (before.origin, "d"))
        )


def test_routes_change_if_two_neighbours_lose_each_other() -> None:
    context, member_reports, planner, routes = planned(num_microbatches=16)
    member_reports.update("a", report_of(unreachable=("c",)))
    for index, route in next_plan(context, planner).items():
        assert route.replicas != ("a", "c")
        assert (route == routes[index]) is (routes[index].replicas != ("a", "c"))


def test_a_worker_that_has_lost_what_it_had_begun_gets_it_again() -> None:
    context, member_reports, planner, routes = planned()
    member_reports.update("c", report_of(held=-1))
    member_reports.update("c", report_of())
    for index, route in next_plan(context, planner).items():
        assert (route == routes[index]) is ("c" not in routes[index].replicas)


def test_a_completed_microbatch_whose_gradient_is_lost_starts_again() -> None:
    context, member_reports, planner, routes = planned()
    planner.completed(MicrobatchDone(3, 1, Purpose.TRAIN, 0.5, routes[1]))
    assert planner.remaining().train == [0, 2, 3]
    member_reports.take(routes[1].replicas[1], report_of(counted=()))
    again = next_plan(context, planner)[1]
    assert again.plan == (6, 0, 2) and again.replicas[0] == routes[1].replicas[0]


def test_a_late_replica_loses_its_microbatches_until_one_comes_back_from_it() -> None:
    context, _, planner, routes = planned(num_microbatches=16)
    index = next(index for index, route in routes.items() if route.replicas[1] == "c")
    planner.planned = True
    planner.late(MicrobatchLate(3, index, Purpose.TRAIN, replace(routes[index], plan=(6, 0, 0)), "c"))
    assert planner.planned, "of an earlier route"
    planner.late(MicrobatchLate(3, index, Purpose.TRAIN, routes[index], "c"))
    assert not planner.planned
    changed = next_plan(context, planner)
    assert {route.replicas[1] for route in changed.values()} == {"d"}
    assert all(changed[index] == route for index, route in routes.items() if route.replicas[1] == "d")
    planner.completed(MicrobatchDone(3, index, Purpose.TRAIN, 0.5, routes[index]))
    planner.stalled()
    assert "c" in {route.replicas[1] for route in next_plan(context, planner, 3).values()}


def test_a_plan_resets_the_replica_with_fewer_of_the_microbatches_that_two_have_counted() -> None:
    context, member_reports, planner = table()
    member_reports.take("c", report_of(counted=(0, 1)))
    member_reports.take("d", report_of(counted=(1,)))
    planner.planned = True
    planner.reset_double_counts(8)
    assert member_reports.resetting == {"d": 8} and "d" not in member_reports.counted.counted
    assert not planner.planned, "a new plan has to say so"
    assert member_reports.resets == 1, "after several, routes follow stricter rules"
    assert planner.plan(8, planner.remaining()).reset == ("d",)
    assert reported(context.out, CountedTwice) == [CountedTwice(3, "D (stage 1)")]


def test_a_plan_names_all_replicas_to_reset_in_order() -> None:
    _, member_reports, planner = table()
    member_reports.resetting.update({"d": 7, "b": 6})
    planner.reset_double_counts(8)
    assert planner.plan(8, planner.remaining()).reset == ("b", "d")


def test_excluded_members_cause_no_reset() -> None:
    _, member_reports, planner = table()
    member_reports.take("c", report_of(counted=(0, 1)))
    member_reports.take("d", report_of(counted=(1,)))
    member_reports.excluded.add("c")
    planner.planned = True
    planner.reset_double_counts(8)
    assert member_reports.resetting == {} and planner.planned
    assert planner.remaining().train == [0, 1, 2, 3]


def test_a_microbatch_completed_by_a_worker_that_is_being_reset_does_not_count() -> None:
    _, member_reports, planner = table()
    member_reports.resetting["d"] = 8
    planner.reset_double_counts(9)
    planner.planned = True
    planner.completed(done(1, "d", "a"))
    assert planner.remaining().train == [0, 1, 2, 3] and member_reports.counted.ever_counted == set()
    planner.completed(done(1, "c", "a"))
    assert planner.remaining().train == [0, 2, 3] and planner.planned


def test_a_microbatch_completed_by_an_excluded_worker_is_planned_again() -> None:
    _, member_reports, planner = table()
    member_reports.excluded.add("d")
    planner.reset_double_counts(9)
    planner.planned = True
    planner.completed(done(1, "d", "a"))
    assert not planner.planned and planner.remaining().train == [0, 1, 2, 3]


def test_each_plan_without_progress_doubles_the_timeout_up_to_32_times() -> None:
    _, _, planner = table()
    factors = [planner.timeout_factor]
    for _ in range(7):
        planner.stalled()
        factors.append(planner.timeout_factor)
    assert factors == [1, 2, 4, 8, 16, 32, 32, 32] and not planner.planned
    planner.completed(done(1, "c", "a"))
    assert planner.timeout_factor == 32, "the cause may be a slow link, which lets one through now and then"


def test_after_a_timeout_all_microbatches_start_again() -> None:
    context, _, planner, routes = planned()
    planner.stalled()
    again = next_plan(context, planner)
    assert again.keys() == routes.keys() and all(route.plan == (6, 0, 2) for route in again.values())


def test_a_replica_that_has_completed_a_microbatch_is_no_longer_late() -> None:
    """So it is better than one that is late now."""
    context, _, planner, routes = planned(num_microbatches=16)
    index = next(index for index, route in routes.items() if route.replicas[1] == "c")
    planner.late(MicrobatchLate(3, index, Purpose.TRAIN, routes[index], "c"))
    changed = next_plan(context, planner)
    planner.completed(MicrobatchDone(3, index, Purpose.TRAIN, 0.5, routes[index]))
    other = next(one for one in changed if one != index)
    planner.late(MicrobatchLate(3, other, Purpose.TRAIN, changed[other], "d"))
    last = next_plan(context, planner, 3)
    assert {route.replicas[1] for one, route in last.items() if one != index} == {"c"}
