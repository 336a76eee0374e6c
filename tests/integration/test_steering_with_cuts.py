"""Spikes, changes of settings, returns and stops in a club whose labs switch between cuts, in virtual time."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, replace

import pytest

from actors.interface.spec import ParticipantSpec
from actors.participant.storage.state_dir import KEPT
from orchestrator.hosting.folder.club_folder import club_named
from orchestrator.hosting.people.setting_requests import SettingRequests
from orchestrator.hosting.short_visits import exchange_mail, send_mail
from orchestrator.run.control.setting_orders import given_values
from orchestrator.simulation.life.labs.login_node import on_login_node
from orchestrator.simulation.life.labs.steering import SettingChange
from orchestrator.simulation.life.labs.story import Blow, LabsStory
from orchestrator.simulation.life.machine import CLUB
from orchestrator.simulation.life.world import LifeWorld
from orchestrator.simulation.strangers.tokens import OpenNumberedTokens
from tests.integration.switching.player import Player
from tests.integration.switching.story import Story, Strike

pytestmark = pytest.mark.slow

SAMPLES = 4
"""Those of one step."""
FOR_GOOD_S = 10_000.0


@dataclass(frozen=True)
class Steered(Story):
    """A story with further settings."""

    settings: tuple[str, ...] = ()

    @property
    def founding(self) -> LabsStory:
        story = super().founding
        return replace(story, settings=(*story.settings, *self.settings))


class Returning(Player):
    """Its runs may give up steps without a kill."""

    def _reached(self, step: int) -> None:
        self._may_lose = True
        super()._reached(step)


@contextlib.contextmanager
def begun(story: Story, garbage: range | None = None) -> Iterator[Player]:
    """Yield the player after the founding. The samples of `garbage` make the loss spike."""
    with LifeWorld(story.seed) as world:
        player = Returning(world, story)
        if garbage is not None:
            world.tokens = lambda spec: OpenNumberedTokens(with_few_tokens(spec), garbage)
        player.begin()
        yield player


def with_few_tokens(spec: ParticipantSpec) -> ParticipantSpec:
    return replace(spec, model=replace(spec.model, vocab_size=4))


def newest_run(player: Player) -> ParticipantSpec:
    return next(reversed(player.world.runs.values()))[0]


def finish(player: Player) -> None:
    player.play_until(player.is_over)
    player.check_end()


def agree_on(player: Player, change: str) -> None:
    """Let a lab type `tessera set`, and as many others consent as are needed."""
    player.change = SettingChange(player.world, player.story.founding)
    player.change.begin(change)
    player.play_until(lambda: player.change.is_agreed)


def test_the_next_cut_keeps_a_skip_that_no_checkpoint_has_the_usual_loss_and_the_limit_of_rollbacks():
    story = Steered(21, steps=16, settings=("train.max_spike_rollbacks=1",))
    with begun(story, range(14 * SAMPLES, 16 * SAMPLES)) as player:
        player.play_until(lambda: player.lost_steps)
        player.strike(Strike("east", 0, Blow.KILL, away_s=FOR_GOOD_S))
        finish(player)
        start = newest_run(player).checkpoint
        assert (start.first_commit, start.first_sample) == (10, 15 * SAMPLES)
        log = player.world.trace.text()
    # The second half of the garbage is a spike in the first step of the new cut, which may not skip again.
    assert log.count("LossSpiked") == 1 and "SpikeTrained" in log.rpartition("go on from step 10")[2]


def test_further_steps_count_from_where_they_were_decided_although_the_next_cut_begins_earlier():
    with begun(Steered(22, steps=50, settings=("checkpoint.interval=100",))) as player:
        player.play_until(lambda: player.step >= 2)
        player.strike(Strike("west", 0, away_s=FOR_GOOD_S))
        player.play_until(lambda: len(player.trained) == 2 and player.step >= 5)
        agree_on(player, "train.steps=+8")
        _, run = next(reversed(player.world.runs.values()))
        player.play_until(lambda: run.last_step != 50)
        player.strike(Strike("east", 0, Blow.KILL, away_s=FOR_GOOD_S))
        player.jobs["west"].submit(0.0)
        finish(player)
        assert player.lost_steps and player.step == run.last_step


def typed(player: Player, lab: str, change: str) -> None:
    """Type `tessera set` on a lab's login node, which agrees to an equal request."""
    world = player.world

    def command() -> None:
        club = exchange_mail(club_named(CLUB), world.system.network)
        requests = SettingRequests(club)
        requests.ask(requests.checked(given_values([change], requests.config)))
        send_mail(club, lambda line: None, world.system.network)

    on_login_node(world, world.machines[lab], command)


def offered_steps(player: Player, lab: str) -> list[int]:
    machine = player.world.machines[lab]
    return on_login_node(player.world, machine, lambda: SettingRequests(club_named(CLUB)).checkpoints())


def test_the_trustees_go_back_to_a_checkpoint_of_an_earlier_cut_and_keep_their_settings():
    with begun(Steered(23, (Strike("north", 12, away_s=FOR_GOOD_S),), steps=40)) as player:
        player.play_until(lambda: len(player.trained) == 2)
        given_up = newest_run(player).checkpoint.first_commit
        assert offered_steps(player, "east") == [10, given_up]
        for lab in ("east", "south", "west"):
            typed(player, lab, "optimizer.lr=0.02")
        player.play_until(lambda: "SettingsSteered" in player.world.trace.text())
        for lab in ("east", "south", "west"):
            typed(player, lab, "checkpoint.resume_commit=10")
        player.play_until(lambda: len(player.trained) == 3 and player.step > given_up)
        assert newest_run(player).checkpoint.first_commit == 10
        assert newest_run(player).steering.at(10).optimizer.lr == 0.02
        assert given_up not in offered_steps(player, "east")
        finish(player)
    assert player.commits[9] == 1 and player.commits[10] == 2


def test_the_labs_do_not_wait_for_a_killed_one_whose_steps_the_trustees_give_up():
    with begun(Steered(24, steps=26, settings=("layout.lost_lab_wait_s=3600",))) as player:
        player.play_until(lambda: player.step >= 23)
        player.strike(Strike("east", 0, Blow.KILL, away_s=FOR_GOOD_S))
        for lab in ("north", "south", "west"):
            typed(player, lab, "checkpoint.resume_commit=10")
        finish(player)
        assert newest_run(player).checkpoint.first_commit == 10


def test_a_checkpoint_whose_files_are_gone_costs_no_step():
    with begun(Steered(25, (Strike("north", 12, away_s=FOR_GOOD_S),), steps=30)) as player:
        player.play_until(lambda: len(player.trained) == 2)
        for machine in player.world.machines.values():
            for path in (machine.folder / KEPT).glob("t*-c*10/stage*1/*.distcp"):
                path.unlink()
        for lab in ("east", "south", "west"):
            typed(player, lab, "checkpoint.resume_commit=10")
        finish(player)
        assert "ChosenCheckpointMissing" in player.world.trace.text()
    assert set(player.commits.values()) == {1}
