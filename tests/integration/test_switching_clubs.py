"""Clubs other than four equal labs switch their cuts in virtual time. `Player` checks losses, weights and shares."""

from __future__ import annotations

import pytest

from tests.integration.switching.story import SLOW, Story, Strike
from tests.integration.test_switching import playing, trained_by
from tests.worlds.life.labs.story import NAMES, Lab

pytestmark = pytest.mark.slow


def labs_of(*boxes: tuple[int, float]) -> tuple[Lab, ...]:
    """Return a lab for each pair of its ranks and its relative speed."""
    return tuple(Lab(name, ranks=ranks, speed=SLOW * speed) for name, (ranks, speed) in zip(NAMES, boxes, strict=False))


@pytest.mark.parametrize(
    ("labs", "away"),
    [
        (labs_of(*[(2, 1)] * 3), "north"),
        (labs_of(*[(2, 1)] * 6), "east"),
        (labs_of((2, 1), (4, 3), (1, 0.5), (2, 1)), "east"),
        (labs_of((1, 0.1), (2, 1), (2, 1), (4, 1)), "south"),
    ],
    ids=["three", "six", "without the fastest", "with a slow host"],
)
def test_the_others_train_while_a_lab_is_preempted(labs, away):
    with playing(Story(21, (Strike(away, 5),), labs, steps=20)) as player:
        pass
    assert any(away not in some for some in trained_by(player))
    assert set(player.commits.values()) == {1}
