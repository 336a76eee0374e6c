"""When a run with too few nodes goes on in fewer stages, and when it returns."""

from __future__ import annotations

import pytest

from orchestrator.run.elastic.resizing import Resizing, Size

FULL = Size(4, 1.0)
HALF = Size(2, 0.5)
THREE = Size(3, 0.75)
DAY_S = 86_400


def training(size=FULL, waits=()):
    """A run of four stages, whose launch has taken 25 s, and a stop 5 s. It has seen these waits before time 0."""
    rule = Resizing(4, launch_s=999.0)
    for wait_s in waits:
        rule.note_room(-DAY_S, 3)
        rule.note_room(-DAY_S + wait_s, 4)
    rule.stopped(5.0)
    launch(rule, -100, size)
    return rule


def launch(rule, now, size):
    rule.launched(now, size)
    rule.trained(now + 27, step_s=2.0)


def first_second(decides, start=0):
    return next((now - start for now in range(start, start + 5000) if decides(now)), None)


@pytest.mark.parametrize(
    ("smaller", "repeated_s", "waits", "expected_s"),
    [
        (HALF, 0, (), 120),  # two relaunches of 30 s, at half the speed
        (THREE, 0, (), 80),
        (HALF, 300, (), 720),
        (HALF, 0, (900,), 120),  # one wait predicts nothing
        (HALF, 0, (900, 600), 0),
        (HALF, 0, (10, 20, 30), 120),  # this wait is longer than any before
        (HALF, 0, (10, 10, 10, 900, 900), 10),  # nodes come at once or not for long
        (HALF, 0, (150, 150), 0),
        (HALF, 0, (100, 100, 100, 130, 130), 130),  # one is about to come
        (HALF, 300, (900, 600), 0),
        (HALF, 600, (900, 600), 1320),
    ],
)
def test_survivors_wait_until_that_has_cost_as_much_as_the_detour(smaller, repeated_s, waits, expected_s):
    rule = training(waits=waits)
    rule.note_room(0, smaller.stages)
    assert first_second(lambda now: rule.should_shrink(now, smaller, repeated_s)) == expected_s
    assert rule.should_launch(expected_s, smaller), "once stopped, it does not wait again"


def test_without_participants_only_the_return_is_a_cost():
    rule = training()
    rule.note_room(0, 2)
    assert first_second(lambda now: rule.should_launch(now, HALF)) == 60


def test_a_smaller_run_that_restarts_with_room_for_its_stages_does_not_wait():
    rule = training(HALF)
    rule.note_room(0, 2)
    assert rule.should_launch(0, HALF)


@pytest.mark.parametrize(
    ("best", "remaining_s", "expected_s"),
    [
        (FULL, DAY_S, 0),
        (FULL, 120, 0),
        (FULL, 119, None),  # it would save less than two relaunches
        (Size(4, 2.0), 100, 0),
        (THREE, DAY_S, 90),  # the fourth node may be about to come
        (Size(3, 0.5), DAY_S, None),
        (None, DAY_S, None),
    ],
)
def test_a_smaller_run_takes_more_stages_if_that_pays(best, remaining_s, expected_s):
    rule = training(HALF)
    assert first_second(lambda now: rule.should_grow(now, best, remaining_s)) == expected_s


def test_a_launch_is_not_stopped_before_its_first_step():
    rule = training()
    rule.launched(0, HALF)
    assert not rule.should_grow(100, FULL, DAY_S)


def test_nodes_that_go_again_at_once_have_to_stay_ever_longer_until_they_have_lasted():
    rule = training(HALF)
    now = 0
    calms = []
    for stays_s in (40, 40, 40, 1000, 40):
        rule.note_room(now, 4)
        calms.append(first_second(lambda at: rule.should_grow(at, FULL, DAY_S), now))
        now += calms[-1]
        launch(rule, now, FULL)
        now += stays_s
        rule.note_room(now, 2)
        launch(rule, now, HALF)
        now += 100
    assert calms == [0, 60, 120, 240, 0]
