"""The measured speed of a participant's shards, by which work is dealt."""

from __future__ import annotations

import pytest

from actors.steps.pipeline.messages import Backward
from actors.steps.rounds.stage_worker import StageWorker
from actors.steps.shared.step_state import StepContext
from tests.actors.steps.support.parts import STEP, context, finish, follow, forward, jobs, way

ROUTE = way("s0a", "s1a")
"""A microbatch has 100 tokens."""


def worker(me: str = "s1a") -> tuple[StepContext, StageWorker]:
    one = context(me)
    made = StageWorker(one)
    follow(one, made, dict.fromkeys(range(4), ROUTE))
    return one, made


def count(one: StepContext, made: StageWorker, index: int, seconds: float) -> None:
    """Compute a microbatch at the last stage."""
    made.forward("s0a", forward(index, 1, ROUTE), ("in",))
    finish(made, jobs(one)[-1], seconds=seconds)


def test_speed_is_tokens_divided_by_the_busy_time_of_the_shards() -> None:
    one, made = worker()
    assert made.tokens_per_s == 0.0
    count(one, made, 0, 2.0)
    assert made.tokens_per_s == 50.0
    count(one, made, 1, 6.0)
    assert made.tokens_per_s == 25.0, "200 tokens in 8 s"


def test_forward_and_backward_are_both_work_and_one_microbatch() -> None:
    one, made = worker("s0a")
    made.forward("s0a", forward(0, 0, ROUTE), ("in",))
    finish(made, jobs(one)[-1], seconds=1.0)
    assert made.tokens_per_s == 0.0
    made.backward("s1a", Backward(STEP, 0, 0, 0.5, ROUTE), ("gradient",))
    finish(made, jobs(one)[-1], seconds=3.0)
    assert made.tokens_per_s == 25.0


def test_repeated_work_takes_time_and_counts_no_tokens() -> None:
    one, made = worker()
    count(one, made, 0, 2.0)
    count(one, made, 0, 2.0)
    count(one, made, 1, 1.0)
    assert made.tokens_per_s == 40.0, "200 tokens in 5 s"


def test_older_measurements_count_half_with_each_step() -> None:
    """100 tokens in 1 s become 50 in 0.5 s; with 100 in 2.5 s these are 150 in 3 s."""
    one, made = worker()
    count(one, made, 0, 1.0)
    assert made.measure() == 100.0
    made.begin_step()
    count(one, made, 0, 2.5)
    assert made.tokens_per_s == 50.0


def test_a_replica_without_work_is_assumed_a_quarter_faster_each_time() -> None:
    one, made = worker()
    count(one, made, 0, 1.0)
    assert made.measure() == 100.0, "it had work"
    made.begin_step()
    assert [made.measure(), made.measure()] == [125.0, 156.25]


def test_without_a_measurement_no_speed_is_reported() -> None:
    _, made = worker()
    assert made.measure() == 0.0


def test_work_that_took_no_time_is_no_speed() -> None:
    one, made = worker()
    count(one, made, 0, 0.0)
    assert made.counted == {0: 0.0} and made.tokens_per_s == 0.0
    count(one, made, 1, 0.5)
    assert made.tokens_per_s == pytest.approx(400.0)


def test_the_leaders_estimate_of_a_straggler_replaces_its_faster_measurements() -> None:
    one, made = worker()
    count(one, made, 0, 1.0)
    for other in (0.0, -1.0, 200.0, float("nan")):
        made.slowed_to(other)
        assert made.tokens_per_s == 100.0
    made.slowed_to(10.0)
    assert made.tokens_per_s == 10.0
    count(one, made, 1, 6.0)
    assert made.tokens_per_s == 12.5, "one microbatch in 10 s and one in 6 s"
