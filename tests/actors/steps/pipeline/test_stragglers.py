"""A worker or link that holds up all microbatches in flight is found, and the next plan avoids it."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from actors.run_events.planning import StragglerAvoided
from actors.steps.consensus.planned_route import PlannedRoute, SlowLink
from actors.steps.pipeline.member_reports import MAX_RESETS
from actors.steps.pipeline.messages import MicrobatchDone
from actors.steps.pipeline.stragglers import Segment, Straggler, StragglerWatch
from actors.steps.rounds.exact_planner import Planner
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import StepContext
from tests.actors.steps.rounds.test_planner import follow, next_plan, planned, table
from tests.actors.steps.support.builders import reported, step_setup


def watch(*routes: str, in_flight: int = 2, patience_s: float = 1.0, done: int = 0) -> StragglerWatch[int]:
    """A step of ten microbatches has begun at 100 s. A route has one letter for each stage, the first is its origin."""
    numbered = {index: PlannedRoute((1, 0, 1), route[0], tuple(route)) for index, route in enumerate(routes)}
    setup = step_setup(num_microbatches=10, max_in_flight=in_flight, min_timeout_s=4 * patience_s)
    return StragglerWatch(setup, 100.0, numbered, done)


def without(*needed: str) -> Callable[[Segment], float]:
    """Half of a stage's speed is left without a worker, and all of it without a link, unless a worker is needed."""
    return lambda segment: 0.0 if set(segment) & set(needed) else 0.5 * len(segment)


def test_nothing_holds_up_microbatches_that_have_nothing_in_common() -> None:
    assert watch("ac", "ac", "bd").completed(101.0, 0, without()) is None


def test_a_worker_is_avoided_when_waiting_takes_as_long_as_a_step_without_it() -> None:
    """One of ten microbatches took 2 s, so a step takes 20 s, and 40 s at half the speed. Four wait: 10 s each."""
    one = watch("ad", "ac", "bc", "bc", "ac")
    assert one.completed(102.0, 0, without()) == Straggler(("c",), 102.0, 0, 112.0)
    assert one.completed(108.0, 1, without()) == Straggler(("c",), 102.0, 1, pytest.approx(102 + 2 * 40 / 3))


def test_the_usual_time_of_a_step_follows_from_all_its_plans() -> None:
    """Eight microbatches took 16 s, although this plan may be a moment old."""
    assert watch("ad", "ac", "bc", done=7).completed(116.0, 0, without()) == Straggler(("c",), 116.0, 0, 136.0)


def test_a_short_delay_is_always_waited_for() -> None:
    found = watch("ad", "ac", "bc", patience_s=30.0).completed(100.1, 0, without())
    assert found is not None and found.due == pytest.approx(130.1)


def test_only_microbatches_in_flight_have_to_share_the_straggler() -> None:
    routes = ("ad", "ac", "bc", "ad", "bd")
    found = watch(*routes, in_flight=1).completed(101.0, 0, without())
    assert found == Straggler(("c",), 101.0, 0, 111.0), "two wait for it, of 20 s"
    assert watch(*routes, in_flight=2).completed(101.0, 0, without()) is None


def test_the_time_begins_again_when_a_microbatch_takes_another_way() -> None:
    one = watch("ad", "bc", "ac", "bd", "bc", in_flight=1)
    assert one.completed(101.0, 0, without()) is not None
    assert one.completed(102.0, 1, without()) is None
    assert one.completed(103.0, 3, without()) == Straggler(("c",), 103.0, 0, 113.0)


def test_a_link_is_blamed_before_its_ends_and_a_needed_worker_never() -> None:
    def blamed(*needed: str) -> Segment | None:
        found = watch("bd", "ac", "ac").completed(101.0, 0, without(*needed))
        return found.segment if found else None

    assert [blamed(), blamed("a"), blamed("c"), blamed("a", "c")] == [("a", "c"), ("c",), ("a",), None]


@pytest.mark.parametrize(("routes", "overtaking", "blamed"), [("ac bc bc ac", 3, None), ("ac bc ac bc", 1, ("c",))])
def test_a_worker_that_has_let_a_later_microbatch_pass_holds_up_nothing(
    routes: str, overtaking: int, blamed: Segment | None
) -> None:
    found = watch(*routes.split()).completed(101.0, overtaking, without())
    assert (found.segment if found else None) == blamed


def test_a_microbatch_that_the_plan_does_not_have_says_nothing_about_the_speed() -> None:
    one = watch("ac", "ac")
    assert one.completed(101.0, 7, without()) is None
    assert one.completed(102.0, 0, without()) == Straggler(("a", "c"), 102.0, 0, 122.0)
    assert one.completed(103.0, 1, without()) is None


def hold_up(context: StepContext, planner: Planner, routes: dict[int, PlannedRoute], slow: set[str]) -> None:
    """All microbatches return at second 8, except those that pass all of these workers. Ten seconds pass."""
    context.now = 8.0
    for index, route in routes.items():
        if not slow <= set(route.replicas):
            planner.completed(MicrobatchDone(3, index, Purpose.TRAIN, 0.5, route))
    context.now = 18.0
    planner.avoid_straggler()


def test_a_slow_worker_gets_no_more_microbatches_and_learns_its_speed() -> None:
    """It has not returned 10 tokens in 10 s, so it has less than 1 token/s."""
    context, _, planner, routes = planned(num_microbatches=32, max_in_flight=32)
    hold_up(context, planner, routes, {"c"})
    assert reported(context.out, StragglerAvoided) == [StragglerAvoided(3, ("C (stage 1)",), 10.0)]
    assert not planner.planned and planner.lateness == {"c": 1}
    planner.reset_double_counts(2)
    plan = planner.plan(2, planner.remaining())
    assert plan.slow_workers == {"c": 0.25} and plan.slow_links == () and planner.straggler is None
    assert {index: route.replicas for index, route in follow(context, plan).items()} == {
        index: (route.origin, "d") for index, route in routes.items() if "c" in route.replicas
    }


def test_around_a_slow_link_microbatches_keep_the_later_replica_which_may_have_counted_them() -> None:
    context, _, planner, routes = planned(num_microbatches=32, max_in_flight=32)
    hold_up(context, planner, routes, {"a", "c"})
    (event,) = reported(context.out, StragglerAvoided)
    assert "the link between A (stage 0) and C (stage 1) for 10 s" in event.sentence
    planner.reset_double_counts(2)
    plan = planner.plan(2, planner.remaining())
    assert plan.slow_links == (SlowLink(("a", "c"), 3),) and plan.slow_workers == {}
    assert {route.replicas for route in follow(context, plan).values()} == {("b", "c")}


@pytest.mark.parametrize(("found_in", "avoided"), [(12, True), (3, True), (2, False), (13, False)])
def test_later_plans_avoid_a_slow_link_for_ten_steps_but_not_after_a_rollback(found_in: int, avoided: bool) -> None:
    context, _, planner = table(step=12, num_microbatches=32)
    context.speeds.slow_links = (SlowLink(("a", "c"), found_in),)
    routes = [route.replicas for route in next_plan(context, planner).values()]
    assert (("a", "c") not in routes) is avoided
    assert 14 <= sum("a" in route for route in routes) <= 18 and 14 <= sum("c" in route for route in routes) <= 18


@pytest.mark.parametrize(("resets", "avoids"), [(MAX_RESETS, True), (MAX_RESETS + 1, False)])
def test_after_many_resets_nothing_is_avoided(resets: int, avoids: bool) -> None:
    context, member_reports, planner = table(num_microbatches=32, max_in_flight=32)
    context.speeds.slow_links, member_reports.resets = (SlowLink(("a", "c"), 3),), resets
    routes = next_plan(context, planner)
    assert all(route.replicas != ("a", "c") for route in routes.values()) is avoids
    hold_up(context, planner, routes, {"d"})
    assert planner.planned is not avoids


def test_the_last_worker_of_a_stage_that_is_not_late_is_never_avoided() -> None:
    context, _, planner, routes = planned(num_microbatches=32, max_in_flight=32)
    hold_up(context, planner, routes, {"c"})
    routes = next_plan(context, planner)
    planner.completed(MicrobatchDone(3, min(routes), Purpose.TRAIN, 0.5, routes[min(routes)]))
    assert planner.straggler is None
