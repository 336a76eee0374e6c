"""Labs with a cut for each majority meet slow machines, old folders and false words, in virtual time."""

from __future__ import annotations

import math
import shutil
from dataclasses import replace

import pytest

from actors.nat.tunnel.held_mail import HeldMail
from actors.transport.security.identity import Owner
from orchestrator.club.folder.club_folder import club_named
from orchestrator.club.people.governance import Governance
from orchestrator.club.people.leaving import leave_for_good
from orchestrator.club.switching.progress import Progress
from orchestrator.club.switching.rule import ABSENT_S
from orchestrator.config.run_config import ConfigError
from tests.integration.switching.cutting import Cutting
from tests.integration.switching.player import Player
from tests.integration.switching.story import FOUR, SLOW, Story, Strike
from tests.worlds.life.labs.jobs import JobState
from tests.worlds.life.labs.login_node import on_login_node
from tests.worlds.life.labs.story import NAMES, Blow, Lab
from tests.worlds.life.machine import CLUB
from tests.worlds.life.world import LifeWorld

pytestmark = pytest.mark.slow


def test_labs_whose_commands_are_slow_to_start_again_are_not_left_out_in_turn(monkeypatch):
    with LifeWorld(1) as world:
        player = Player(world, Story(1, (Strike("south", 5),), steps=200))
        ended = world.system.ended

        def ended_slowly(folder, end, console, *, restarts):
            if restarts and folder.name in ("east", "west") and len(player.trained) == 2:
                world.system.clock.sleep(ABSENT_S + (45 if folder.name == "west" else 20))
            return ended(folder, end, console, restarts=restarts)

        monkeypatch.setattr(world.system, "ended", ended_slowly)
        player.begin()
        player.play_until(lambda: len(player.trained) == 3)
    assert [len(labs) for labs, _ in player.trained] == [4, 3, 4]


def test_a_lab_with_an_old_folder_does_not_go_on_with_the_labs_that_have_missed_a_switch():
    labs = tuple(Lab(name, ranks=2, speed=SLOW) for name in NAMES[:3])
    north, east, south = NAMES[:3]
    with LifeWorld(2) as world:
        player = Player(world, Story(2, (Strike(south, 3, away_s=math.inf),), labs, steps=200))
        player.begin()
        player.play_until(lambda: len(player.trained) == 2)
        player.leave(east)
        player.leave(north)
        machine = world.machines[north]
        shutil.copytree(machine.folder, machine.disk / "copy", symlinks=True)
        earlier = machine.notice.number

        for lab in (north, south):
            player.jobs[lab].submit_again(0.0)
        player.play_until(lambda: len(player.trained) == 3)
        player.leave(south)
        player.leave(north)
        shutil.rmtree(machine.folder)
        shutil.copytree(machine.disk / "copy", machine.folder, symlinks=True)
        world.held_mail = HeldMail()  # the relay has restarted, or it would tell of the switch

        for lab in (north, east):
            player.jobs[lab].submit_again(0.0)
        until = world.now + 60
        player.play_until(lambda: world.now > until or machine.runtime is not None)
        assert machine.notice.number == earlier
        assert machine.runtime is None
        assert "older" in player.jobs[north].awaited

        player.jobs[south].submit_again(0.0)
        step = player.step
        player.play_until(lambda: player.step > step + 1)


def test_one_lab_cannot_tell_the_others_that_the_training_is_over(monkeypatch):
    presence = Progress.presence

    def false_presence(self, *args, **kwargs):
        return replace(presence(self, *args, **kwargs), has_finished=self._folder.name == "west")

    monkeypatch.setattr(Progress, "presence", false_presence)
    with LifeWorld(3) as world:
        player = Player(world, Story(3))
        player.begin()
        player.play_until(lambda: player.step >= 1 or player.is_finished)
        assert not player.is_finished
        assert {job.state for job in player.jobs.values()} == {JobState.RUNNING}


def test_the_commands_of_a_club_with_one_cut_cannot_strand_a_training_with_several():
    def at_east(command):
        return on_login_node(world, world.machines["east"], command)

    with LifeWorld(7) as world:
        player = Player(world, Story(7, steps=200))
        player.begin()
        player.play_until(lambda: player.step >= 5 and all(machine.state for machine in world.machines.values()))
        rules = at_east(lambda: Governance(club_named(CLUB)))
        assert any(seat.name.endswith("-2") for seat in rules.seats())
        with pytest.raises(ConfigError, match="`scancel`, which saves your stage"):
            at_east(lambda: leave_for_good(CLUB, print))
        with pytest.raises(ConfigError, match="has not signed the cuts"):
            at_east(lambda: rules.with_own_host(Owner.load_or_create(world.folder / "another").ca_pem, ()))
        with pytest.raises(ConfigError, match="--take-over"):
            at_east(lambda: rules.without("north"))


def test_a_lab_that_is_killed_before_the_first_checkpoint_can_be_left_out():
    with LifeWorld(9) as world:
        player = Player(world, Story(9, steps=200))
        player.begin()
        player.play_until(lambda: player.step >= 1 and world.machines["north"].state)
        player.strike(Strike("west", 0, Blow.KILL, away_s=math.inf))
        cutting = Cutting(player, FOUR[:3])
        request = cutting.ask("layout.max_model_share=0.85")
        for lab in FOUR[1:3]:
            cutting.consent(lab, request)
        player.play_until(lambda: len(player.trained) == 2)
        assert "agrees to give up the steps after 0" in world.trace.text()
