"""Deadlines follow the many, and late routes point at their culprit."""

from __future__ import annotations

from actors.steps.open_run.flowing.pace import Pace, culprits, spoiler
from tests.worlds.steps.world import step_setup

SETUP = step_setup(2, num_microbatches=50)


def paced(*seconds):
    pace = Pace()
    for time in seconds:
        pace.returned(time, SETUP)
    return pace


def test_a_slow_minority_does_not_extend_the_deadline():
    assert paced(*[10.0] * 6, *[500.0] * 4).patience_s(SETUP, is_idle=True, are_many=False) == 15.0


def test_the_deadline_grows_while_only_a_few_return_and_shrinks_afterwards():
    pace = paced(10.0)
    deadlines = []
    for _ in range(4):
        deadlines.append(pace.patience_s(SETUP, is_idle=False, are_many=True))
        pace.missed()
        pace.returned(10.0, SETUP)
    assert deadlines == [30.0, 60.0, 120.0, 240.0]
    for _ in range(4 * SETUP.num_microbatches):
        pace.returned(10.0, SETUP)
    assert pace.patience_s(SETUP, is_idle=False, are_many=True) == 30.0


def test_the_neighbours_of_a_late_member_are_not_blamed():
    assert culprits(["ax", "bx", "ax"], ["ay", "by"], "abxy") == {"x": 0.0}


def test_of_equal_suspects_the_contributor_is_blamed():
    assert culprits(["az"], [], "a").keys() == {"a"}


def test_a_spoiler_is_named_only_when_its_routes_tell_it_from_its_neighbours():
    assert spoiler(["ax"] * 5, [], "abxy") == ""
    assert spoiler(["ax"] * 5, ["bx"] * 2, "abxy") == "a"
    assert spoiler(["ax", "bx"] * 2, [], "abxy") == "x"
