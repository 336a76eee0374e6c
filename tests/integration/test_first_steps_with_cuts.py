"""A majority of the labs trains before there is a checkpoint. `Player` checks losses, weights, shares and the log."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from orchestrator.club.folder.stored_state import is_bound
from tests.integration.switching.cutting import Cutting
from tests.integration.switching.player import Player
from tests.integration.switching.story import FOUR, LOST_LAB_WAIT_S, Story, Strike
from tests.integration.test_switching import ALL, EAST, NORTH, SOUTH, WEST, playing, trained_by
from tests.worlds.life.labs.story import Blow
from tests.worlds.life.machine import CLUB
from tests.worlds.life.world import LifeWorld
from tests.worlds.trace import Violation

pytestmark = pytest.mark.slow

LATE_WEST = (NORTH, EAST, SOUTH, replace(WEST, submits_at=math.inf))


def test_three_labs_begin_without_one_that_has_never_come_and_take_it_in_later():
    with playing(Story(1, labs=LATE_WEST, steps=14)) as player:
        player.play_until(lambda: player.step >= 1)
        player.jobs["west"].submit(0.0)
    assert trained_by(player) == [ALL - {"west"}, ALL]
    assert set(player.commits.values()) == {1}


def test_the_others_begin_again_with_the_agreed_settings_once_they_have_waited_for_a_killed_host():
    with playing(Story(2, steps=9, change="optimizer.lr=0.02")) as player:
        player.play_until(lambda: player.world.runs and any(one.changes for one in decisions_of_first_run(player)))
        player.strike(Strike("north", 0, Blow.KILL, away_s=math.inf))
        killed_at = player.world.now
        player.play_until(lambda: player.lost_steps)
        assert player.world.now > killed_at + LOST_LAB_WAIT_S and player.step == 0
        assert "agrees to give up the steps after 0" in player.world.trace.text()
        assert "0.02" in player.world.machines["east"].notice.settings["checkpoint.resumed_changes"]
    assert trained_by(player) == [ALL, ALL - {"north"}]


def decisions_of_first_run(player):
    _, invariants = next(iter(player.world.runs.values()))
    return invariants.decisions.values()


def test_the_host_can_found_again_until_its_job_has_come_and_nobody_trains_what_it_has_not_approved():
    with LifeWorld(3) as world:
        player = Player(world, Story(3, labs=LATE_WEST, steps=200))
        founding = player.founding
        player.begin()
        player.jobs["north"].starts_at = math.inf
        player.jobs["west"].submit(0.0)
        player.play_until(lambda: "needs the host's job" in player.jobs["east"].awaited)
        for lab in (EAST, SOUTH, WEST):
            player.leave(lab.name)
        founding.found_again("train.steps=300")
        founding.approve(EAST)
        founding.approve(SOUTH)
        for lab in (NORTH, EAST, SOUTH):
            player.jobs[lab.name].submit(0.0)
        north = world.machines["north"]
        player.play_until(lambda: is_bound(north.folder, north.notice))
        player.leave("north")
        with pytest.raises(Violation, match="has begun"):
            founding.found_again("train.steps=400")

        player.jobs["north"].submit(0.0)
        player.play_until(lambda: player.step >= 1)
        player.jobs["west"].submit(0.0)
        player.play_until(lambda: f"--approve {CLUB}`" in player.jobs["west"].awaited)
        assert world.machines["west"].home is None
        founding.approve_heard(WEST)
        player.play_until(lambda: trained_by(player)[-1] == ALL)


def test_a_club_that_gets_cuts_before_its_first_checkpoint_does_not_wait_for_ever_for_a_killed_lab():
    with playing(Story(4, steps=9, has_cuts=False)) as player:
        player.play_until(lambda: player.step >= 2 and player.world.machines["north"].state)
        player.strike(Strike("west", 0, Blow.KILL, away_s=math.inf))
        cutting = Cutting(player, FOUR)
        request = cutting.ask()
        for lab in (EAST, SOUTH):
            cutting.consent(lab, request)
    assert trained_by(player) == [ALL, ALL - {"west"}]
