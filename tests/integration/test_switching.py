"""Labs with a cut for each majority, in virtual time. `Player` checks losses, weights, shares and the log."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from checkpoint.catalog import checkpoint_ids
from tests.effort import by_effort
from tests.integration.switching.cutting import Cutting
from tests.integration.switching.drawn import play
from tests.integration.switching.player import Player
from tests.integration.switching.story import (
    FOUR,
    LOST_LAB_WAIT_S,
    MOMENTS,
    SLOW,
    NewCuts,
    Story,
    Strike,
    story_of,
    with_nodes,
)
from tests.worlds.life.labs.story import Blow, Lab
from tests.worlds.life.world import LifeWorld

pytestmark = pytest.mark.slow

NORTH, EAST, SOUTH, WEST = FOUR
ALL = frozenset(lab.name for lab in FOUR)
WITH_RETURNS = 118
"""A short story with a spike, a going back, and a kill right after it."""
TRACE = Path(__file__).parent / "switching" / "a_switch.txt"
TRACED = ("JOB FAULT.*", "RunHandedOver.*north.*", "The run saves.*", ".* go on from step .*")


@contextlib.contextmanager
def playing(story: Story) -> Iterator[Player]:
    """Yield the player after the founding. Afterwards, the training has to reach its end."""
    with LifeWorld(story.seed) as world:
        player = Player(world, story)
        player.begin()
        yield player
        player.play_until(player.is_over)
        player.check_end()


def trained_by(player: Player) -> list[frozenset[str]]:
    return [labs for labs, _ in player.trained]


def test_three_labs_train_while_the_host_or_another_one_is_away_and_commit_each_step_once():
    with playing(Story(1, (Strike("north", 5), Strike("south", 32)), steps=60)) as player:
        pass
    assert trained_by(player) == [ALL, ALL - {"north"}, ALL, ALL - {"south"}, ALL]
    assert set(player.commits.values()) == {1}


def test_two_of_four_labs_wait_and_say_for_whom():
    with playing(Story(2, (Strike("east", 5, away_s=100), Strike("west", 5, away_s=400)))) as player:
        player.play_until(lambda: "since no cut has only north and south" in player.jobs["north"].awaited)
        assert "waiting for east or west" in player.jobs["north"].awaited
        step = player.step
        player.play_until(lambda: player.jobs["east"].machines[0].programs)
        assert player.step == step
    assert trained_by(player)[:2] == [ALL, ALL - {"west"}]
    assert set(player.commits.values()) == {1}


def test_the_steps_of_a_killed_lab_are_kept_if_it_returns_in_time():
    with playing(Story(3, (Strike("east", 15, Blow.KILL, away_s=LOST_LAB_WAIT_S / 2),))) as player:
        pass
    assert trained_by(player) == [ALL]


def test_the_others_wait_for_a_killed_lab_and_then_go_on_from_their_checkpoint():
    with playing(Story(4, (Strike("east", 15, Blow.KILL, away_s=1000),))) as player:
        player.play_until(lambda: player.step == 15)
        killed_at = player.world.now
        player.play_until(lambda: player.lost_steps)
        assert player.world.now > killed_at + LOST_LAB_WAIT_S and player.step == 10
    assert trained_by(player) == [ALL, ALL - {"east"}]


@pytest.mark.parametrize("moment", MOMENTS)
def test_a_kill_in_the_middle_of_a_switch_splits_nothing(moment):
    with playing(Story(5, (Strike("east", 5), Strike("south", moment, Blow.KILL, away_s=40)), steps=20)) as player:
        pass
    assert f"{Blow.KILL} at {moment}" in player.met


def test_a_lab_with_a_folder_from_before_a_switch_does_not_revive_the_earlier_cut():
    with playing(Story(6, (Strike("east", 5), Strike("north", 12, restores=True)))) as player:
        pass
    assert "old folder" in player.met


def test_four_labs_become_three_and_then_five():
    newcomers = [Lab(name, ranks=2, speed=SLOW) for name in ("hill", "lake")]
    with playing(Story(7, steps=90)) as player:
        player.play_until(lambda: player.step >= 5)
        player.leave("west")
        fewer = Cutting(player, [NORTH, EAST, SOUTH])
        request = fewer.ask()
        for lab in (EAST, SOUTH):
            fewer.consent(lab, request)
        player.play_until(lambda: len(player.world.machines["north"].state.charter.trustees) == 3)

        more = Cutting(player, [NORTH, EAST, SOUTH, *newcomers])
        request = more.ask("layout.max_model_share=0.7")
        player.play_until(lambda: "approved no cut with this lab" in player.jobs["hill"].awaited)
        more.consent(EAST, request)
        player.play_until(lambda: len(trained_by(player)[-1]) == 5)
        player.strike(Strike("north", 0))
        player.strike(Strike("east", 0))
    assert {"south", "hill", "lake"} in trained_by(player)
    assert set(player.commits.values()) == {1}


def test_three_labs_open_the_checkpoint_of_four_although_any_two_of_them_are_faster():
    fast = tuple(replace(lab, speed=1.0) for lab in FOUR)
    with LifeWorld(189) as world:
        player = Player(world, Story(189, labs=fast, steps=40, new_cuts=NewCuts(8, without="south")))
        play(player)
    assert len(trained_by(player)[-1]) == 2 and set(player.commits.values()) == {1}


def test_a_club_with_one_cut_waits_for_an_absent_lab_until_its_trustees_cut_it_anew():
    with playing(Story(8, (Strike("east", 5),), steps=60, has_cuts=False)) as player:
        player.play_until(lambda: player.step >= 15)
        assert trained_by(player) == [ALL]
        cutting = Cutting(player, FOUR)
        request = cutting.ask()
        for lab in (EAST, SOUTH):
            cutting.consent(lab, request)
        player.play_until(lambda: player.step >= 25)
        player.strike(Strike("north", 0))
    assert ALL - {"north"} in trained_by(player)
    assert set(player.commits.values()) == {1}


def test_the_labs_train_further_although_the_host_has_missed_the_end_and_go_on_switching():
    with playing(Story(9, (Strike("north", 5, away_s=10_000),), steps=12)) as player:
        player.play_until(player.is_over)
        player.world.has_reference = False
        for job in player.jobs.values():
            job.submit_again(0.0, continues=True, settings=["train.steps=25"])
        player.play_until(lambda: player.step >= 15)
        player.strike(Strike("east", 0))
    assert player.step == 12 + 25 and set(player.commits.values()) == {1}
    assert trained_by(player)[1] == ALL - {"north"} and ALL - {"east"} in trained_by(player)


def test_a_lab_that_no_cut_takes_in_keeps_only_the_usual_checkpoints():
    fast = tuple(replace(lab, speed=1.0) for lab in FOUR)
    with playing(Story(11, labs=fast, steps=80)) as player:
        player.play_until(lambda: player.step >= 75)
        (left_out,) = ALL - trained_by(player)[-1]
        assert sorted(id.commit for id in checkpoint_ids(player.world.machines[left_out].store)) == [50, 60, 70]


@pytest.mark.parametrize("seed", by_effort(quick=[0], usual=[0, WITH_RETURNS], long=list(range(100))))
def test_drawn_stories(seed):
    with LifeWorld(seed) as world:
        play(Player(world, story_of(seed)))


def test_a_seed_replays():
    def beginning():
        with LifeWorld(0) as world:
            player = Player(world, Story(0))
            player.begin()
            player.play_until(lambda: player.step >= 2)
            return world.machines[NORTH.name].notice, world.kernel.events, world.kernel.rng.getstate()

    assert beginning() == beginning()


@pytest.mark.large
def test_a_norm_that_amplifies_the_rounding_of_float32_breaks_nothing():
    with LifeWorld(1_705_113) as world:
        play(Player(world, story_of(1_705_113)))


@pytest.mark.large
def test_a_waiting_lab_tidies_up_after_the_mail_that_tells_of_the_end():
    with LifeWorld(658_020_222) as world:
        play(Player(world, with_nodes(story_of(658_020_222))))


def test_the_trace_shows_what_the_labs_say_at_a_switch():
    with playing(Story(10, (Strike("north", 5),), steps=30)) as player:
        player.play_until(lambda: len(player.trained) == 3)
        log = player.world.trace.text()
    speakers: dict[str, set[str]] = {}
    for lab, text in re.findall(rf"^ *[\d.]+ (\w+) +({'|'.join(TRACED)})$", log, re.MULTILINE):
        speakers.setdefault(re.sub(r"step (?!5,)\d+", "step N", text), set()).add(lab)
    shown = [line.strip() for line in TRACE.read_text().splitlines() if line.startswith("  ")]
    assert shown == [f"{', '.join(sorted(labs)):26}{text}" for text, labs in speakers.items()]
