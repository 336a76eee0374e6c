"""Whole participants after all replicas of a stage died, under each policy, and after all processes died."""

from __future__ import annotations

from pathlib import Path

import pytest

from checkpoint.catalog import CheckpointState, catalog
from checkpoint.config import CheckpointConfig
from checkpoint.storage.store import Store
from tests.integration.helpers import assert_trained, committed, event_texts, of_stage, spec, voters
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.trace import Trace


def timelines(world: RuntimeWorld) -> list[int]:
    """The timeline of every step, in order."""
    return [world.invariants.steps[step].era for step in sorted(world.invariants.steps)]


@pytest.mark.slow
def test_wait_rolls_back_to_the_newest_commit_that_every_stage_has_on_disk() -> None:
    with RuntimeWorld(1, [2, 2], spec(2, 2, steps=14, local_snapshot_interval=4), trace=Trace()) as world:
        committed(world, 7)  # commits 4 and 0 are on the disks
        for name in ("s1r0", "s1r1"):
            world.crash(world.named(name))
            world.kernel.after(4.0, world.restart, world.named(name))
        world.settle(600)
        assert_trained(world)
        assert timelines(world)[:4] == [0] * 4 and timelines(world)[4:] == [1] * 11, "steps from 4 on are trained again"


@pytest.mark.slow
def test_a_run_continues_by_itself_after_all_its_processes_died() -> None:
    """Their disks have acceptor states, snapshots and the addresses of the others."""
    with RuntimeWorld(2, [2, 2], spec(2, 2, steps=12, local_snapshot_interval=2), trace=Trace()) as world:
        committed(world, 7)
        for place, home in enumerate(list(world.homes.values())):
            world.crash(home)
            world.kernel.after(1.0 + place, world.restart, home)
        world.settle(600)
        assert_trained(world)
        assert len(voters(world)) == 4
        assert max(timelines(world)) == 1 and timelines(world)[:6] == [0] * 6


@pytest.mark.slow
def test_a_participant_killed_seconds_after_it_joined_finds_the_others_again() -> None:
    """The addresses of others are on disk before the first step."""
    with RuntimeWorld(3, [2, 2], spec(2, 2, steps=6), trace=Trace()) as world:
        world.until(lambda: len(of_stage(world, 0) + of_stage(world, 1)) == 4, 60, "the beginning")
        for home in list(world.homes.values()):
            world.crash(home)
            world.kernel.after(2.0, world.restart, home)
        world.settle(900)
        assert_trained(world)


@pytest.mark.slow
def test_a_spare_replaces_the_last_replica_of_its_stage_and_no_step_is_lost() -> None:
    """The last replica dies for good as soon as the spare has its state."""
    with RuntimeWorld(4, [1, 1], spec(2, 1, steps=20, on_stage_lost="spare"), trace=Trace()) as world:
        committed(world, 1)
        spares = {"spare0", "spare1"}
        for name in sorted(spares):
            world.arrive(name, spare=True)
        world.until(lambda: spares <= voters(world), 300, "the spares")
        steps = [world.invariants.steps[step] for step in sorted(world.invariants.steps)]
        assert len(steps) < 15, "the spares joined long before the end"
        assert not any(step.counted.get(name) for step in steps for name in spares), "spares work only if they must"
        (spare,) = [home.name for home in of_stage(world, 1) if home.name in spares]
        world.crash(world.named("s1r0"), machine=True)
        world.settle(900)
        assert_trained(world)
        assert set(timelines(world)) == {0}
        assert world.invariants.steps[19].counted[spare] == list(range(6))


@pytest.mark.slow
def test_rollback_loads_the_newest_checkpoint_into_newcomers(tmp_path: Path) -> None:
    """All replicas of stage 1 are lost with their disks. Two newcomers load its state from the store."""
    checkpoints = CheckpointConfig(url=str(tmp_path), interval=3, keep_last=9)
    run = spec(3, 2, checkpoints, steps=12, local_snapshot_interval=0, on_stage_lost="rollback")
    with RuntimeWorld(5, [2, 2, 2], run, trace=Trace()) as world:
        committed(world, 8)
        world.until(lambda: bool(event_texts(world, "checkpoint")), 100, "a checkpoint")
        for name in ("s1r0", "s1r1"):
            world.crash(world.named(name), machine=True)
        for number in range(2):
            world.arrive(f"new{number}")
        world.settle(1200)
        assert_trained(world)
        assert max(timelines(world)) == 1 and min(timelines(world)[6:]) == 1, "commit 6 was the newest in the store"
    found = catalog(Store.open(str(tmp_path)), deep=True)
    assert {one.state for one in found} == {CheckpointState.GOOD}
    assert {(one.id.timeline, one.id.commit) for one in found} >= {(0, 3), (0, 6), (1, 9), (1, 12)}


@pytest.mark.slow
def test_stop_ends_the_run_at_all_participants_with_the_reason() -> None:
    with RuntimeWorld(6, [2, 2], spec(2, 2, steps=30, on_stage_lost="stop"), trace=Trace()) as world:
        committed(world, 4)
        for name in ("s1r0", "s1r1"):
            world.crash(world.named(name))
            world.kernel.after(4.0, world.restart, world.named(name))
        world.may_end = True
        world.until(lambda: all(home.runtime and home.runtime.failure for home in of_stage(world, 0)), 300, "the end")
        for home in of_stage(world, 0):
            assert home.runtime is not None
            assert "stage 1 has lost" in home.runtime.failure and "train.on_stage_lost=stop" in home.runtime.failure
            assert home.runtime.phase() == "failed"
