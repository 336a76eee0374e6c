"""Spikes, changes of settings, returns and stops in a club whose labs switch between cuts, in virtual time."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, replace

import pytest

from actors.interface.spec import ParticipantSpec
from orchestrator.simulation.life.labs.steering import SettingChange
from orchestrator.simulation.life.labs.story import Blow, LabsStory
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
