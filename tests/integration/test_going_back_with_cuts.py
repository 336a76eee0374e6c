"""The trustees of labs with several cuts choose a checkpoint that not every lab keeps, in virtual time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.club.agreed_file import requested_commits
from orchestrator.club.log.switch_rules import _check_checkpoint
from tests.integration.switching.story import SLOW, Strike
from tests.integration.test_steering_with_cuts import (
    FOR_GOOD_S,
    Steered,
    begun,
    finish,
    newest_run,
    offered_steps,
    typed,
)
from tests.worlds.life.labs.story import NAMES, Blow, Lab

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


def test_a_returning_lab_gets_the_manifest_with_which_the_cut_has_begun_although_two_are_newer() -> None:
    labs = tuple(Lab(name, ranks=2, speed=SLOW) for name in NAMES[:5])
    strikes = Strike("centre", 2, away_s=FOR_GOOD_S), Strike("west", 11, away_s=FOR_GOOD_S)
    with begun(Steered(33, strikes, labs, steps=200, settings=("checkpoint.keep_last=2",))) as player:
        player.play_until(lambda: len(player.trained) == 3)
        for lab in ("north", "east", "south"):
            typed(player, lab, "checkpoint.resume_commit=10")
        east = player.world.machines["east"]
        player.play_until(lambda: east.state is not None and east.state.applied_settings)
        player.strike(Strike("east", 0, Blow.KILL, away_s=FOR_GOOD_S))
        player.jobs["centre"].submit(0.0)
        player.play_until(lambda: len(player.trained) == 4)
        assert newest_run(player).checkpoint.first_commit == 10


def test_a_returning_lab_gets_the_manifest_to_which_the_run_has_rolled_back_although_two_are_newer() -> None:
    story = Steered(34, (Strike("west", 2, away_s=FOR_GOOD_S),), steps=200, settings=("checkpoint.interval=5",))
    with begun(story) as player:
        player.play_until(lambda: player.step > 15)
        for lab in ("north", "east", "south"):
            typed(player, lab, "checkpoint.resume_commit=5")
        player.play_until(lambda: player.lost_steps)
        player.strike(Strike("east", 0, Blow.KILL, away_s=FOR_GOOD_S))
        player.jobs["west"].submit(0.0)
        player.play_until(lambda: len(player.trained) == 3)
        assert newest_run(player).checkpoint.first_commit == 5


def test_checkpoints_that_an_earlier_cut_has_given_up_do_not_count_as_kept() -> None:
    with begun(Steered(35, steps=200, settings=("checkpoint.interval=5",))) as player:
        player.play_until(lambda: player.step > 15)
        for lab in ("north", "east", "south"):
            typed(player, lab, "checkpoint.resume_commit=5")
        player.play_until(lambda: player.lost_steps and player.step > 5)
        player.strike(Strike("west", 0, away_s=FOR_GOOD_S))
        player.play_until(lambda: len(player.trained) == 2 and player.step > 12)
        assert offered_steps(player, "east") == [5, newest_run(player).checkpoint.first_commit, 10]


def test_the_chosen_checkpoint_stays_wanted_while_too_few_labs_run_to_put_the_consent_into_the_log() -> None:
    with begun(Steered(36, steps=200, settings=("checkpoint.interval=2",))) as player:
        world = player.world
        player.play_until(lambda: player.step > 2)
        for lab in ("south", "west"):
            player.strike(Strike(lab, 0, Blow.KILL, away_s=FOR_GOOD_S))
        for lab in ("north", "east", "south"):
            typed(player, lab, "checkpoint.resume_commit=2")
        until = world.now + 20
        player.play_until(lambda: world.now > until)
        east = world.machines["east"]
        assert east.state is not None and not east.state.settings
        assert requested_commits(east.folder) == {2}


def test_a_further_training_goes_back_to_the_checkpoint_of_its_parent_after_a_switch() -> None:
    with begun(Steered(37, steps=6, settings=("train.patience=50",))) as player:
        finish(player)
        player.world.has_reference = False
        for job in player.jobs.values():
            job.submit_again(0.0, continues=True, settings=["train.steps=30"])
        player.play_until(lambda: player.step >= 8)
        first, before = next(reversed(player.world.runs.values()))
        player.strike(Strike("north", 0, away_s=FOR_GOOD_S))
        player.play_until(lambda: len(player.trained) == 3)
        assert offered_steps(player, "east") == [6, newest_run(player).checkpoint.first_commit]
        left = player.world.machines["east"].notice
        for lab in ("east", "south", "west"):
            typed(player, lab, "checkpoint.resume_commit=6")
        player.play_until(lambda: len(player.trained) == 4)
        again, after = next(reversed(player.world.runs.values()))
        begun_again = player.world.machines["east"].notice
    _check_checkpoint(left, begun_again, {6})
    another = replace(begun_again, settings=begun_again.settings | {"checkpoint.resume_manifest": "0" * 64})
    for notice, agreed in ((another, {6}), (begun_again, set())):
        with pytest.raises(ValueError, match="not one of the present run"):
            _check_checkpoint(left, notice, agreed)
    for name in ("resumed", "first_sample", "held_out", "resumed_best"):
        assert getattr(again.checkpoint, name) == getattr(first.checkpoint, name), name
    losses = [
        next(one.record.loss for one in run.decisions.values() if one.record and one.record.tokens)
        for run in (before, after)
    ]
    assert losses[1] == pytest.approx(losses[0], rel=1e-6)
