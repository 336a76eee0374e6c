"""The relay of labs with several cuts moves to another machine while they train, in virtual time."""

from __future__ import annotations

from functools import partial

import pytest

from actors.nat.tunnel.held_mail import HeldMail
from actors.nat.tunnel.relay_pass import RelayPass
from orchestrator.club.folder.club_folder import club_named
from orchestrator.club.operate.set_settings import follow_relay
from tests.integration.switching.cutting import Cutting
from tests.integration.switching.player import Player
from tests.integration.switching.story import FOUR, SLOW, Story, Strike
from tests.integration.test_switching import ALL, playing, trained_by
from tests.worlds.life.labs.founding import RELAY
from tests.worlds.life.labs.login_node import on_login_node
from tests.worlds.life.labs.story import Lab
from tests.worlds.life.machine import CLUB

pytestmark = pytest.mark.slow

NORTH, EAST, SOUTH, WEST = FOUR
SECOND = "second:7470"
THIRD = "third:443"


def move(player: Player, old: str, new: str) -> None:
    del player.world.hub.relays[old]
    player.world.held_mail = HeldMail()
    player.start_relay(new)


def submit(player: Player, lab: str, relay: str = "") -> None:
    player.jobs[lab].relay = relay
    player.jobs[lab].submit_again(0.0)


def type_address(player: Player, lab: str, relay: str) -> None:
    world = player.world
    command = partial(follow_relay, address=relay, say=lambda line: None, network=world.system.network)
    on_login_node(world, world.machines[lab], lambda: command(club_named(CLUB)))


def until_trained_by(player: Player, labs: frozenset[str]) -> None:
    step = player.step
    player.play_until(lambda: player.step > step and trained_by(player)[-1] == labs)


def test_the_labs_follow_the_relay_before_their_host_and_keep_it_over_switches_and_for_a_further_training():
    with playing(Story(51, steps=30)) as player:
        player.play_until(lambda: player.step >= 5)
        for lab in sorted(ALL):
            player.leave(lab)
        move(player, RELAY, SECOND)
        for lab in ("west", "east", "south"):
            submit(player, lab, SECOND)
        until_trained_by(player, ALL - {"north"})
        submit(player, "north", SECOND)
        until_trained_by(player, ALL)
        player.play_until(player.is_over)

        player.world.has_reference = False
        for job in player.jobs.values():
            job.relay = ""
            job.submit_again(0.0, continues=True, settings=["train.steps=2"])
        player.play_until(lambda: player.step > 30)
        assert {machine.notice.relays for machine in player.world.machines.values()} == {(SECOND,)}
    assert set(player.commits.values()) == {1}


def test_the_relay_moves_twice_around_a_take_over_and_a_new_lab_finds_it():
    hill = Lab("hill", ranks=2, speed=SLOW)
    with playing(Story(52, steps=35)) as player:
        player.play_until(lambda: player.step >= 5)
        for lab in sorted(ALL):
            player.leave(lab)
        move(player, RELAY, SECOND)
        for lab in sorted(ALL):
            submit(player, lab, SECOND)
        until_trained_by(player, ALL)
        Cutting(player, [EAST, NORTH, SOUTH, WEST]).take_over([NORTH])
        player.play_until(lambda: player.world.machines["south"].notice.host == "east")
        until_trained_by(player, ALL)

        for lab in ("north", "east", "south"):
            player.leave(lab)
        player.strike(Strike("west", 0, away_s=1.0))  # it is requeued with the address of the first move in its line
        move(player, SECOND, THIRD)
        key = RelayPass.parse(player.world.machines["west"].notice.relay_pass).issuer
        player.play_until(lambda: f"nobody answers at the relay {SECOND}" in player.jobs["west"].awaited)
        assert f"tessera relay {key} --port 7470" in " ".join(player.world.trace.text().split())
        type_address(player, "west", THIRD)
        player.jobs["north"].hosts = False  # the former host and the successor may submit either command
        player.jobs["east"].hosts = True
        for lab in ("north", "east"):
            submit(player, lab, THIRD)
        until_trained_by(player, ALL - {"south"})

        cutting = Cutting(player, [EAST, NORTH, WEST, hill])
        request = cutting.ask("layout.max_model_share=0.85")
        for lab in (NORTH, WEST):
            cutting.consent(lab, request)
        player.play_until(lambda: "hill" in trained_by(player)[-1] or player.is_finished)
        assert "hill" in trained_by(player)[-1]
    assert set(player.commits.values()) == {1}
