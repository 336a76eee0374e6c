"""A node that lives but cannot work is replaced, in virtual time. See `nodes_world.py`."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from tests.integration.nodes_world import Happening, NodesWorld
from tests.worlds.months.disks import caller

pytestmark = pytest.mark.slow
LONG_S = 1000.0


def names(outcome):
    return [type(event).__name__ for event in outcome.events]


def members(world):
    """Return the node and the stage of each."""
    states = [one.state for one in world.started.values() if one.home.up and not one.is_killed]
    return sorted((int(state.node), state.stage) for state in states if state.is_member and state.phase != "left")


def assert_never_went_back(world):
    decisions = world.world.invariants.decisions
    assert world.outcome.restarts == [] and not decisions[max(decisions)].rollbacks


def test_one_of_two_voters_has_a_full_disk_and_trains_on_until_another_node_comes(tmp_path):
    world = NodesWorld(1, tmp_path, 1, 2, steps=40)
    world.happen(Happening(0, "full-disk", (0,), LONG_S))
    while world.now < 25:
        world.tick()
    assert world.reached > 5 and world.growth.lacking == 1
    assert names(world.play([Happening(0, "add")])) == ["NodeSick"]
    assert members(world) == [(1, 0), (2, 0)]
    assert_never_went_back(world)


def test_an_only_replica_hands_its_stage_over_from_memory(tmp_path, monkeypatch):
    open_file = Path.open
    refused = []

    def without_room(path, mode="r", *arguments, **options):
        if caller() == "s1r0" and "x" in mode:
            refused.append(path)
            raise OSError(errno.ENOSPC, "No space left on device")
        return open_file(path, mode, *arguments, **options)

    monkeypatch.setattr(Path, "open", without_room)
    world = NodesWorld(2, tmp_path, 2, 1, steps=25, nodes=3)
    world.play([Happening(1, "full-disk", (1,), LONG_S)])
    assert members(world) == [(0, 0), (2, 1)] and refused
    assert_never_went_back(world)


def test_a_successor_goes_to_the_next_node_if_its_own_disk_is_full(tmp_path):
    world = NodesWorld(3, tmp_path, 1, 2, steps=45, nodes=4)
    world.play([Happening(1, "full-disk", (0, 2), LONG_S)])
    assert members(world) == [(1, 0), (3, 0)]


def test_nobody_is_replaced_if_all_disks_are_full(tmp_path):
    world = NodesWorld(4, tmp_path, 1, 2, steps=25, nodes=3)
    assert names(world.play([Happening(1, "full-disk", (0, 1), 20)])) == ["ReplacingIsFutile"]
    assert members(world) == [(0, 0), (1, 0)]


def test_the_only_node_works_on(tmp_path):
    world = NodesWorld(5, tmp_path, 2, 1, slots=2, steps=15)
    assert names(world.play([Happening(1, "full-disk", (0,), 20)])) == ["NodeSick"]
    assert members(world) == [(0, 0), (0, 1)]
    assert_never_went_back(world)


def test_a_process_with_votes_in_memory_never_comes_back(tmp_path):
    world = NodesWorld(6, tmp_path, 1, 2, steps=20)
    outcome = world.play([Happening(1, "full-disk", (0,), 4), Happening(4, "kill-process", (0,), 2)])
    assert world.world.named("s0r0").gone and outcome.restarts == []


def test_a_node_whose_shards_die_again_and_again_is_replaced(tmp_path):
    world = NodesWorld(7, tmp_path, 1, 2, steps=50, nodes=3)
    outcome = world.play([Happening(at, "kill-shards", (0,)) for at in (1, 12, 23)])
    assert names(outcome) == ["NodeSick"] and members(world) == [(1, 0), (2, 0)]
