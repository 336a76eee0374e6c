"""Another lab becomes the host of labs with several cuts, and their training goes on. `Player` checks its losses."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path

import pytest

from orchestrator.artifacts.export.places import find_checkpoint
from orchestrator.club.folder.club_folder import club_named
from orchestrator.club.folder.remembered import RememberedHost
from orchestrator.club.founding.joining import approve_founding
from orchestrator.club.operate.hosting import host_command
from orchestrator.club.people.governance import Governance
from orchestrator.config.run_config import ConfigError
from orchestrator.trustees.key_folder import local_keys
from tests.integration.switching.cutting import Cutting
from tests.integration.switching.story import FOUR, SLOW, Story, Strike
from tests.integration.test_steering_with_cuts import stop_at
from tests.integration.test_switching import ALL, playing, trained_by
from tests.worlds.life.labs.founding import RELAY
from tests.worlds.life.labs.jobs import JobState
from tests.worlds.life.labs.login_node import on_login_node
from tests.worlds.life.labs.story import Lab
from tests.worlds.life.machine import CLUB
from tests.worlds.life.world import host_options
from tests.worlds.trace import Violation

pytestmark = pytest.mark.slow

NORTH, EAST, SOUTH, WEST = FOUR


def test_the_labs_go_on_without_a_host_that_has_left_for_good_and_take_in_a_new_lab():
    hill = Lab("hill", ranks=2, speed=SLOW)
    with playing(Story(31, steps=110)) as player:
        player.play_until(lambda: player.step >= 5)
        player.leave("north")
        cutting = Cutting(player, [EAST, SOUTH, WEST, hill])
        cutting.take_over([SOUTH, WEST])
        with pytest.raises(ConfigError, match="Only the host, east, can stop"):
            stop_at(player, "north")
        request = cutting.ask("layout.max_model_share=0.85")
        for lab in (SOUTH, WEST):
            cutting.consent(lab, request)
        player.play_until(lambda: "hill" in trained_by(player)[-1])
        assert "north" in {seat.name for seat in player.world.machines["hill"].state.charter.removed}
        player.strike(Strike("east", 0))
    assert {"south", "west", "hill"} in trained_by(player)
    assert set(player.commits.values()) == {1}


def test_a_former_host_approves_a_run_with_another_copy_of_the_corpus(tmp_path):
    with playing(Story(34, steps=30)) as player:
        player.play_until(lambda: player.step >= 5)
        Cutting(player, [EAST, NORTH, SOUTH, WEST]).take_over([NORTH])
        player.play_until(lambda: len(trained_by(player)) == 2)
        world, north = player.world, player.world.machines["north"]

        def approve():
            source = RememberedHost.find(CLUB).settings["data.source"]
            copy = str(tmp_path / Path(source).name)
            with pytest.raises(ConfigError, match="nothing is approved"):
                approve_founding(Path(CLUB), "", world.console(north), [f"data.source={copy}"], world.system)
            assert RememberedHost.find(CLUB).settings["data.source"] == source
            Path(copy).symlink_to(source)
            assert approve_founding(Path(CLUB), "", world.console(north), [f"data.source={copy}"], world.system)
            assert RememberedHost.find(CLUB).settings["data.source"] == copy

        on_login_node(world, north, approve)


def test_a_host_that_hands_over_trains_on_as_a_guest():
    with playing(Story(32, steps=60)) as player:
        player.play_until(lambda: player.step >= 5)
        Cutting(player, [EAST, NORTH, SOUTH, WEST]).take_over([NORTH])
        player.play_until(lambda: player.world.machines["north"].state.charter.host == "east")
        with pytest.raises(Violation, match="Only the host, east, can ask"):
            Cutting(player, FOUR).ask()
        player.play_until(lambda: len(trained_by(player)) == 2)
        handed_over = player.step
        player.play_until(lambda: player.step >= handed_over + 10)
        found = on_login_node(player.world, player.world.machines["north"], lambda: find_checkpoint(CLUB, best=False))
        assert found.manifest.id.commit > handed_over, "the former host would export a model of its own time"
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
        player.jobs["north"].hosts = not has_switched  # a former host may submit either command
        for job in player.jobs.values():
            job.submit_again(0.0, continues=True, settings=["train.steps=25"] * (job.name == "east"))
        player.play_until(lambda: player.step >= end + 3)
        player.strike(Strike("west", 0, away_s=600.0))
        player.play_until(lambda: "west" not in trained_by(player)[-1])
        player.strike(Strike("east", 0))  # its repeated command finds another cut than the one it has begun with
        player.play_until(lambda: player.jobs["east"].state is JobState.QUEUED)
        step = player.step
        player.play_until(lambda: player.step > step + 2)
        assert "east" in trained_by(player)[-1]
    assert player.step == end + 25 and set(player.commits.values()) == {1}


def test_the_role_passes_on_and_comes_back_to_the_founder():
    with playing(Story(35, steps=25)) as player:
        player.play_until(lambda: player.step >= 5)
        for labs in ([EAST, NORTH, SOUTH, WEST], [SOUTH, EAST, NORTH, WEST], [NORTH, SOUTH, EAST, WEST]):
            runs = len(trained_by(player))
            Cutting(player, labs).take_over([labs[1]])
            player.play_until(lambda: len(trained_by(player)) > runs)  # noqa: B023
        assert {machine.state.charter.host for machine in player.world.machines.values()} == {"north"}
        player.strike(Strike("north", 0))
    assert ALL - {"north"} in trained_by(player)
    assert set(player.commits.values()) == {1}


def test_a_successor_who_continues_too_early_takes_part_and_is_told_so():
    with playing(Story(36, steps=30)) as player:
        player.play_until(lambda: player.step >= 5)
        Cutting(player, [EAST, NORTH, SOUTH, WEST]).take_over([NORTH])
        player.leave("east")
        player.jobs["east"].hosts = True
        player.jobs["east"].submit_again(0.0, continues=True, settings=["train.steps=25"])
    assert "the training has not ended, so this job takes part in it" in player.world.trace.text()
    assert player.step == 30 and trained_by(player)[-1] == ALL


def test_a_take_over_that_waits_while_the_club_gets_cuts_is_repeated():
    with playing(Story(37, steps=40, has_cuts=False)) as player:
        world, east = player.world, player.world.machines["east"]
        player.play_until(lambda: player.step >= 8)
        cutting = Cutting(player, FOUR)
        request = cutting.ask()
        job, east.job = east.job, None
        options = host_options(take_over=True, relay=RELAY)
        waiting = world.start(east, partial(host_command, options, world.console(east), world.system))
        world.kernel.run(world.now)
        east.job = job
        assert not waiting.has_ended, waiting.error
        for lab in (SOUTH, WEST):
            cutting.consent(lab, request)
        while not waiting.has_ended:
            world.kernel.run(world.now + 1.0)
            assert world.now < 2000
        east.programs.remove(waiting)
        assert "Repeat this command" in str(waiting.error)
        rules = on_login_node(world, east, lambda: Governance(club_named(CLUB)))
        assert all(map(rules.is_being_withdrawn, rules.own_requests()))
        Cutting(player, [EAST, NORTH, SOUTH, WEST]).take_over([NORTH])
        player.play_until(lambda: len(trained_by(player)) == 2)
        player.leave("north")
    assert trained_by(player)[-1] == ALL - {"north"}


def test_a_founder_may_name_the_share_that_the_trustees_have_raised():
    raised = "layout.max_model_share=0.85"
    with playing(Story(38, steps=20)) as player:
        player.play_until(lambda: player.step >= 7)
        cutting = Cutting(player, FOUR)
        request = cutting.ask(raised)
        for lab in (EAST, SOUTH):
            cutting.consent(lab, request)
        player.play_until(player.is_over)
        player.world.has_reference = False
        for job in player.jobs.values():
            job.submit_again(0.0, continues=True, settings=["train.steps=4", raised])
        player.play_until(lambda: player.step > 20)
    assert player.step == 24


@pytest.mark.parametrize("lab", ["north", "east"], ids=["the former host", "the successor"])
def test_a_folder_from_before_the_change_of_host_catches_up(lab):
    never = Strike(lab, 10**6, restores=True)  # lets the player copy the folders at the third step
    with playing(Story(39, (never,), steps=45)) as player:
        player.play_until(lambda: player.step >= 5)
        Cutting(player, [EAST, NORTH, SOUTH, WEST]).take_over([NORTH])
        player.play_until(lambda: len(trained_by(player)) == 2)
        player.strike(Strike(lab, 0, away_s=20.0, restores=True))
        player.play_until(lambda: "old folder" in player.met)
        runs = len(trained_by(player))
        player.play_until(lambda: len(trained_by(player)) > runs and lab in trained_by(player)[-1])
        assert {machine.state.charter.host for machine in player.world.machines.values()} == {"east"}


def test_a_host_that_has_lost_its_trustee_key_is_succeeded():
    with playing(Story(40, steps=30)) as player:
        player.play_until(lambda: player.step >= 5)
        with player.world.machines["north"].in_use():
            for stored in local_keys():
                shutil.rmtree(stored.path)
        Cutting(player, [EAST, NORTH, SOUTH, WEST]).take_over([SOUTH, WEST])
        player.play_until(lambda: len(trained_by(player)) == 2)
        assert player.world.machines["south"].state.charter.host == "east"
    assert set(player.commits.values()) == {1}
