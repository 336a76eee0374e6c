"""Another lab becomes the host of labs with several cuts, and their training goes on. `Player` checks its losses."""

from __future__ import annotations

import pytest

from orchestrator.simulation.life.labs.story import Lab
from orchestrator.simulation.trace import Violation
from tests.integration.switching.cutting import Cutting
from tests.integration.switching.story import FOUR, SLOW, Story, Strike
from tests.integration.test_switching import ALL, playing, trained_by

pytestmark = pytest.mark.slow

NORTH, EAST, SOUTH, WEST = FOUR


def test_the_labs_go_on_without_a_host_that_has_left_for_good_and_take_in_a_new_lab():
    hill = Lab("hill", ranks=2, speed=SLOW)
    with playing(Story(31, steps=110)) as player:
        player.play_until(lambda: player.step >= 5)
        player.leave("north")
        cutting = Cutting(player, [EAST, SOUTH, WEST, hill])
        cutting.take_over([SOUTH, WEST])
        request = cutting.ask("layout.max_model_share=0.85")
        for lab in (SOUTH, WEST):
            cutting.consent(lab, request)
        player.play_until(lambda: "hill" in trained_by(player)[-1])
        assert "north" in {seat.name for seat in player.world.machines["hill"].state.charter.removed}
        player.strike(Strike("east", 0))
    assert {"south", "west", "hill"} in trained_by(player)
    assert set(player.commits.values()) == {1}


def test_a_host_that_hands_over_trains_on_as_a_guest():
    with playing(Story(32, steps=60)) as player:
        player.play_until(lambda: player.step >= 5)
        Cutting(player, [EAST, NORTH, SOUTH, WEST]).take_over([NORTH])
        player.play_until(lambda: player.world.machines["north"].state.charter.host == "east")
        with pytest.raises(Violation, match="Only the host, east, can ask"):
            Cutting(player, FOUR).ask()
        player.play_until(lambda: len(trained_by(player)) == 2)
        player.strike(Strike("east", 0))
    assert trained_by(player)[:3] == [ALL, ALL, ALL - {"east"}]
    assert set(player.commits.values()) == {1}


@pytest.mark.parametrize("has_switched", [True, False], ids=["during the training", "at its end"])
def test_a_successor_trains_further(has_switched):
    with playing(Story(33, steps=40 if has_switched else 12)) as player:
        player.play_until(lambda: player.step >= 5)
        Cutting(player, [EAST, NORTH, SOUTH, WEST]).take_over([SOUTH, WEST])
        player.play_until(player.is_over)
        end = player.step
        player.world.has_reference = False
        player.jobs["east"].hosts = True
        for job in player.jobs.values():
            job.submit_again(0.0, continues=True, settings=["train.steps=25"] * (job.name == "east"))
        player.play_until(lambda: player.step >= end + 3)
        player.strike(Strike("east", 0))
    assert player.step == end + 25 and set(player.commits.values()) == {1}
    assert ALL - {"east"} in trained_by(player)
