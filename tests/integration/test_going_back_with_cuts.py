"""The trustees of labs with several cuts choose a checkpoint that not every lab keeps, in virtual time."""

from __future__ import annotations

import pytest

from tests.integration.switching.story import Strike
from tests.integration.test_steering_with_cuts import (
    FOR_GOOD_S,
    Steered,
    begun,
    newest_run,
    offered_steps,
    typed,
)

pytestmark = pytest.mark.slow


def test_a_lab_keeps_the_manifest_of_the_chosen_checkpoint_which_the_hand_over_makes_outdated() -> None:
    with begun(Steered(32, steps=200)) as player:
        player.play_until(lambda: player.step >= 2)
        player.strike(Strike("west", 0, away_s=FOR_GOOD_S))
        player.play_until(lambda: player.step > 10)
        player.jobs["west"].submit(0.0)
        player.play_until(lambda: len(player.trained) == 3)
        player.strike(Strike("north", 0, away_s=FOR_GOOD_S))
        player.play_until(lambda: len(player.trained) == 4)
        assert offered_steps(player, "west")[0] == 10  # it has only the small files of that one
        for lab in ("east", "south", "west"):
            typed(player, lab, "checkpoint.resume_commit=10")
        player.play_until(lambda: len(player.trained) == 5)
        assert newest_run(player).checkpoint.first_commit == 10
