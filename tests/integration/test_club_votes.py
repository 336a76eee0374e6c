"""A club keeps one history and goes on, whatever its members restore or move, and whoever switches off last."""

from __future__ import annotations

import shutil
from dataclasses import replace

import pytest

from tests.worlds.runtime.club import ClubWorld, club_spec
from tests.worlds.trace import Trace

pytestmark = pytest.mark.slow


def club(*layout):
    """The world itself objects if a slot is decided twice."""
    spec = club_spec(len(layout), 100)
    spec = replace(
        spec,
        layout=replace(spec.layout, replicas=1),
        train=replace(spec.train, num_microbatches=2),
        checkpoint=replace(spec.checkpoint, interval=4),
    )
    return ClubWorld(0, layout, spec, compute_s=1.0, trace=Trace())


def train(world, *homes):
    """Switch these homes on, let all of them take part in further steps, and switch them off."""
    before = world.step
    for home in homes:
        if not home.up:
            world.switch_on(home)
    world.until(lambda: world.step > before + 1 and all(one.participant.is_voter for one in homes), 300, "steps")
    world.shut_down(*homes)


def waits(world, *homes):
    slot = world.newest.slot
    for home in homes:
        world.switch_on(home)
    world.run(45)
    assert world.newest.slot == slot and all(one.participant.context.decision.slot < slot for one in homes)


@pytest.mark.parametrize("in_place", [False, True])
def test_a_restored_vote_and_one_that_was_away_do_not_decide_again(in_place):
    with club(1, 2) as world:
        olga, ada, bo = world.homes.values()
        train(world, olga, ada, bo)
        copy = world.back_up(olga)
        train(world, olga, ada)
        if in_place:
            shutil.copytree(copy, olga.folder, dirs_exist_ok=True)
        else:
            world.restore(olga, copy)
        waits(world, olga, bo)
        train(world, olga, ada, bo)


def test_the_original_of_a_moved_folder_has_no_vote_any_more():
    with club(1, 2) as world:
        olga, ada, bo = world.homes.values()
        train(world, olga, ada, bo)
        original = olga.folder.rename(world.folder / "old laptop")
        shutil.copytree(original, olga.folder, dirs_exist_ok=True)
        train(world, olga, ada, bo)
        train(world, olga, ada)
        shutil.rmtree(olga.folder)
        original.rename(olga.folder)
        waits(world, olga, bo)
        train(world, olga, ada, bo)  # until the others admit it in the place of the copy


@pytest.mark.parametrize("layout", [(1, 1), (1, 1, 1), (2, 3)])
def test_a_club_whose_folders_have_all_moved_comes_back_by_itself(layout):
    with club(*layout) as world:
        homes = list(world.homes.values())
        train(world, *homes)
        for home in homes:
            world.restore(home, world.back_up(home))
        train(world, *homes)
        assert world.steps_lost == 0
        train(world, *homes)


def test_old_copies_that_are_a_majority_wait_for_the_member_that_knows_more():
    with club(1, 2) as world:
        olga, ada, bo = world.homes.values()
        world.until(world.checkpoints, 300)
        train(world, olga, ada, bo)
        copies = {home.name: world.back_up(home) for home in (olga, bo)}
        train(world, olga, ada, bo)
        for home in (olga, bo):
            world.restore(home, copies[home.name])
        waits(world, olga, bo)
        train(world, olga, ada, bo)


@pytest.mark.parametrize("layout", [(2, 3), (3, 3)])
def test_most_of_the_members_go_on_without_the_two_that_switched_off_last(layout):
    with club(*layout) as world:
        homes = list(world.homes.values())
        world.until(lambda: world.step, 300)
        for home in homes:
            world.shut_down(home)
        before = world.step
        for home in homes[:-2]:
            world.switch_on(home)
        world.run(90)  # the votes of the two stay, also when they have long been declared dead
        assert world.step > before + 1
