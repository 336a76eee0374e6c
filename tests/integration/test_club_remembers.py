"""After the first day, a club's commands need no arguments. They run in virtual time."""

import argparse
from functools import partial
from pathlib import Path

import pytest

from orchestrator.cli.main import main
from orchestrator.cli.parser import parse_arguments
from orchestrator.club.commands.host import host_arguments
from orchestrator.club.host import HostCommand, HostOptions, training_of
from orchestrator.club.host_config import host_config, remembered_for
from orchestrator.club.operate.hosting import host_command
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from tests.integration.club_world import club, has_said, off, on
from tests.worlds.life.machine import CLUB
from tests.worlds.life.player import Player
from tests.worlds.life.story import Chapter, Life, Plan
from tests.worlds.life.world import LifeWorld

pytestmark = pytest.mark.slow


def hosts(player, *words):
    options = parse_arguments(["host", *words])
    return partial(host_command, host_arguments(options), player.world.console(player.host), player.world.system)


def joins(console, *words):
    options = argparse.Namespace(**vars(parse_arguments(["join", *words])), command_line="")
    return partial(options.handler, options, console)


def next_config(machine, path, *arguments):
    with machine.in_use():
        return host_config(path, arguments, remembered=remembered_for(path, arguments, continues=True))[0]


def test_one_word_starts_everybody_and_the_next_version_keeps_what_is_not_named_anew(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("garden.txt").write_text("".join(f"The garden has {n} rakes.\n\n" for n in range(200)))
    with club() as player:
        world = player.world
        olga, ada, bo = player.members
        monkeypatch.setattr("orchestrator.club.operate.hosted_join.ThisMachine", lambda line: world.system)
        first = olga.command
        world.type(olga, hosts(player, "--continue", "data.source=garden.txt", "optimizer.lr=0.002"))
        player.answering = 2
        player.until(player._serves, "version 2 answers")
        assert (olga.notice.versions[1].data, olga.notice.versions[1].steps) == ("garden.txt", 6)

        with Path("garden.txt").open("a") as file:  # a command that starts itself again has not been asked for more
            file.write("The shed has a key.\n")
        with olga.in_use():
            config, given = host_config(None, [], remembered=remembered_for(None, [], continues=True))[:2]
            options = HostOptions(continues=True)
            given = (config, training_of(config, options), options, world.console(olga), str, given)
            for is_restarted in (False, True):
                command = HostCommand(*given, is_restarted=is_restarted, system=world.system)
                assert command.asks_for_another_run() != is_restarted

        for command in (first, hosts(player)):  # the command of version 1 does not bring its settings back
            off(player, olga, ada, bo)
            monkeypatch.chdir(world.folder)
            olga.command = command
            for guest, words in ((ada, []), (bo, [CLUB, "limits.disk_gb=3"])):
                guest.command = joins(world.console(guest), *words)
            on(player, olga, ada, bo)
            player._answered.clear()
            player.until(player._serves, "version 2 answers again")
        assert len(olga.notice.versions) == 2
        assert (ada.runtime.spec.limits.disk_gb, bo.runtime.spec.limits.disk_gb) == (0, 3)

        shipped = (RUN_CONFIGS / "club.yaml").read_text()
        Path("edited.yaml").write_text(shipped.replace("interval: 20", "interval: 5"))
        config = next_config(olga, "edited.yaml", "train.steps=9")
        assert (config.data.source, config.optimizer.lr) == (str(tmp_path / "garden.txt"), 0.002)
        assert (config.checkpoint.interval, config.train.steps) == (5, 9)
        assert (
            next_config(olga, None, "data.mix=[{source: example:facts}]").data.sources()[0][0].source == "example:facts"
        )
        with olga.in_use(), pytest.raises(ConfigError, match="`tessera host` starts it"):
            joins(world.console(olga))()


def test_a_host_who_switches_off_before_her_friends_have_come_needs_one_word_too():
    with LifeWorld(0) as world:
        player = Player(world, Life(0, (Chapter(Plan.FOUND),)))
        olga = player.host
        world.type(olga, player._hosts(expect=3))
        player.until(lambda: olga.lobby is not None, "the lobby opens")
        off(player, olga)
        with olga.in_use(), pytest.raises(ConfigError, match="Nobody was invited to that club, so you can also delete"):
            training_of(next_config(olga, None), HostOptions("Another"))
        olga.command = hosts(player)
        on(player, olga)
        player.until(lambda: olga.lobby is not None, "the lobby opens again")
        ada = player.invite()
        player.until(lambda: has_said(player, ada, "2 of the 3 expected"), "Ada waits for a third")
        player.invite()
        player.until(lambda: olga.notice and olga.notice.founders, "the club is founded")
        player.until(lambda: olga.runtime, "her run begins")
        with olga.in_use():
            assert (olga.notice.versions[0].steps, remembered_for(None, []).expected) == (6, 3)


@pytest.mark.parametrize("words", [[], ["local.device=cpu"], ["--lan"]])
def test_a_machine_without_a_club_is_asked_for_its_ticket(words, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    assert main(["join", *words]) == 2
    assert "has not joined a club yet" in capsys.readouterr().err
