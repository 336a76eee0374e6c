"""Originating microbatches: a bounded number at a time, on the routes of the newest plan."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.pipeline.messages import Forward, MicrobatchDone, MicrobatchLate, PipelineDone
from actors.steps.pipeline.microbatch_origin import MicrobatchOrigin
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.shard_jobs import Purpose, TokensOf
from actors.steps.shared.step_state import StepContext
from tests.actors.steps.support.parts import STEP, clear, context, follow, mail, notes, way

TRAIN, VALIDATE = Purpose.TRAIN, Purpose.VALIDATE
ROUTE = way("s0a", "s1a", origin="s0b")
NEWER = (9, 0, 2)
CHANGED = way("s0a", "s1b", origin="s0b", plan=NEWER)
OTHERS = way("s0a", "s1a", origin="s0a")


def origin(*train: int, in_flight: int = 2, validate: tuple[int, ...] = ()) -> tuple[StepContext, MicrobatchOrigin]:
    """s0b of two stages of two, whose leader is s1b, with a plan to follow."""
    one = context("s0b", leader="s1b", max_in_flight=in_flight)
    made = MicrobatchOrigin(one)
    follow(one, made, dict.fromkeys(train, ROUTE), dict.fromkeys(validate, ROUTE))
    return one, made


def flying(one: StepContext) -> list[tuple[Purpose, int]]:
    """What was sent into the pipeline since the last `clear`."""
    return [(message.purpose, message.index) for _, message in mail(one, Forward)]


def back(made: MicrobatchOrigin, index: int, purpose: Purpose = TRAIN, route: PlannedRoute = ROUTE) -> None:
    made.pipeline_done("s0a", PipelineDone(STEP, index, purpose, 0.5, route))


def told(index: int, purpose: Purpose = TRAIN, route: PlannedRoute = ROUTE) -> tuple[str, MicrobatchDone]:
    return "s1b", MicrobatchDone(STEP, index, purpose, 0.5, route)


def test_the_number_in_flight_is_bounded_and_the_next_follows_a_returned_one() -> None:
    one, made = origin(5, 1, 3, 7)
    assert flying(one) == [(TRAIN, 5), (TRAIN, 1)]
    back(made, 1)
    assert flying(one) == [(TRAIN, 5), (TRAIN, 1), (TRAIN, 3)]
    assert mail(one, MicrobatchDone) == [told(1)]
    back(made, 3)
    assert flying(one)[3:] == [(TRAIN, 7)]


def test_validation_is_sent_first() -> None:
    one, made = origin(5, 6, validate=(2, 0), in_flight=3)
    assert flying(one) == [(VALIDATE, 2), (VALIDATE, 0), (TRAIN, 5)]
    back(made, 2, VALIDATE)
    assert mail(one, MicrobatchDone) == [told(2, VALIDATE)]


def test_token_ids_go_to_the_first_replica_of_the_route_and_name_the_route() -> None:
    one = context("s0b", leader="s1b")
    follow(one, MicrobatchOrigin(one), {5: way("s0b", "s1a", origin="s0b")})
    ((message, tokens),) = one.inbox
    assert message == Forward(STEP, 5, TRAIN, 0, way("s0b", "s1a", origin="s0b"))
    assert tokens == TokensOf(STEP, 5, TRAIN)


def test_an_unexpected_result_changes_nothing() -> None:
    one, made = origin(5)
    back(made, 6)
    back(made, 5, VALIDATE)
    back(made, 5, route=CHANGED)
    assert mail(one, MicrobatchDone) == []
    back(made, 5)
    back(made, 5)
    assert mail(one, MicrobatchDone) == [told(5)] and one.ignored["a late result"] == 4


def test_a_newer_plan_keeps_what_is_in_flight_and_drops_what_others_originate() -> None:
    one, made = origin(1, 2, 3)
    clear(one)
    follow(one, made, {1: OTHERS, 2: ROUTE, 3: OTHERS, 4: CHANGED}, number=NEWER)
    assert flying(one) == [(TRAIN, 4)], "2 is under way"
    back(made, 1)
    assert mail(one, MicrobatchDone) == []
    assert not one.timeouts.is_running(("origin", TRAIN, 1)) and one.timeouts.is_running(("origin", TRAIN, 2))


def test_a_microbatch_with_another_route_starts_again() -> None:
    one, made = origin(1, 2)
    back(made, 1)
    clear(one)
    follow(one, made, {1: CHANGED, 2: CHANGED}, number=NEWER)
    assert [(message.index, message.route) for _, message in mail(one, Forward)] == [(1, CHANGED), (2, CHANGED)]
    assert mail(one, MicrobatchDone) == []
    back(made, 2)
    assert mail(one, MicrobatchDone) == [], "a result of the earlier route"


@pytest.mark.parametrize("purpose", Purpose)
def test_a_finished_microbatch_that_keeps_its_route_is_reported_again_and_not_repeated(purpose: Purpose) -> None:
    """The leader has not received the report, or is another one."""
    one, made = origin(*((1,) if purpose is TRAIN else ()), validate=(1,) if purpose is VALIDATE else ())
    back(made, 1, purpose)
    clear(one)
    routes = {1: ROUTE}
    follow(one, made, routes if purpose is TRAIN else {}, routes if purpose is VALIDATE else {}, number=NEWER)
    assert mail(one, MicrobatchDone) == [told(1, purpose)] and flying(one) == []


def test_an_overdue_microbatch_is_reported_to_the_leader_each_time() -> None:
    """Three times 12 s: an origin is more patient than both stages."""
    one, made = origin(1, 2, 3)
    assert one.timeouts.expired(35.9) == []
    assert {key for key, _ in one.timeouts.expired(36.0)} == {("origin", TRAIN, 1), ("origin", TRAIN, 2)}
    clear(one)
    for _ in range(2):
        made.overdue("origin", TRAIN, 1, "late")
    assert mail(one, MicrobatchLate) == [("s1b", MicrobatchLate(STEP, 1, TRAIN, ROUTE, "s0a"))] * 2
    assert notes(one) == ["overdue"] * 2 and flying(one) == []
    assert one.timeouts.is_running(("origin", TRAIN, 1))


def test_the_first_replica_is_suspect_after_half_of_the_timeout() -> None:
    one, _ = origin(1)
    assert list(one.timeouts.overdue_peers(17.9)) == []
    assert list(one.timeouts.overdue_peers(18.0)) == ["s0a"]


def test_the_time_of_a_microbatch_is_shared_by_the_stages_and_the_origin() -> None:
    one, made = origin(1)
    one.now = 6.0
    back(made, 1)
    assert one.timeouts.timeout("origin") == pytest.approx(20.0), "ten times a third of six"


def test_another_step_begins_without_microbatches_of_the_last_one() -> None:
    one, made = origin(1, 2, 3, 4)
    back(made, 1)
    clear(one)
    made.decided(DecisionChange(one.decision, one.view, replace(one.decision, step=STEP + 1)))
    assert one.timeouts.next_deadline() is None
    back(made, 2)
    assert mail(one, MicrobatchDone) == [] and flying(one) == []
    follow(one, made, {1: ROUTE, 2: ROUTE})
    assert flying(one) == [(TRAIN, 1), (TRAIN, 2)]


def test_after_a_timeout_microbatches_get_twice_the_time() -> None:
    one, made = origin(1)
    made.overdue("origin", TRAIN, 1, "late")
    assert one.timeouts.expired(71.9) == [] and len(one.timeouts.expired(72.0)) == 1
