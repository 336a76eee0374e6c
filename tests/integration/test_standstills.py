"""A run that stands still says for how long, and why. In virtual time; see `nodes_world.py`."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.interface.status import Cause
from orchestrator.run.monitoring.standstills import combined
from tests.integration.helpers import committed, voters
from tests.integration.nodes_world import Happening, NodesWorld
from tests.worlds.months.disks import failing_disks
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld

pytestmark = pytest.mark.slow


def standstill(world):
    statuses = [home.runtime.status() for home in world.up() if home.runtime]
    return combined(((status.committed_view, status.step_id), status.standstill) for status in statuses)


def after(layout, fault):
    spec = base_spec(len(layout), min(layout), steps=30)
    with RuntimeWorld(1, layout, replace(spec, layout=replace(spec.layout, rebalance=False))) as world:
        committed(world, 2)
        assert standstill(world) is None
        fault(world)
        world.run(25)
        return standstill(world)


def test_a_lost_quorum_names_who_is_missing():
    found = after([2], lambda world: world.crash(world.named("s0r1")))
    assert found.cause is Cause.QUORUM and "s0r1" in found.detail and found.seconds >= 20


def test_a_lost_stage_is_named():
    def lose_stage(world):
        world.crash(world.named("s1r0"))
        world.until(lambda: len(voters(world)) == 3, 60)
        world.crash(world.named("s1r1"))

    found = after([2, 2], lose_stage)
    assert found.cause is Cause.STAGE and "stage 1" in found.detail


def test_shards_that_hang_are_named_and_not_those_who_wait_for_them():
    found = after([1, 1], lambda world: world.named("s1r0").shards.pause(100))
    assert found.cause is Cause.SHARDS and "s1r0" in found.detail


def test_a_full_disk_is_named_where_no_driver_replaces_it():
    full = set()
    with failing_disks(full, set()):
        found = after([2], lambda world: full.add("s0r1"))
    assert found.cause is Cause.DISK and "s0r1" in found.detail and "No space left" in found.detail


def test_a_head_that_does_not_answer_is_named(tmp_path):
    world = NodesWorld(1, tmp_path, 1, 1, steps=30)
    while world.reached < 2:
        world.tick()
    world.nodes[0].verdict_s = 45.0
    world.happen(Happening(0, "cut-head", (0,), 40.0))
    for _ in range(120):
        world.tick()
    with world.world:
        assert standstill(world.world).cause is Cause.HEAD


def test_long_steps_are_no_standstill_and_neither_is_a_member_that_is_cut_off():
    with RuntimeWorld(1, [3], base_spec(1, 3, steps=6), compute_s=8.0) as world:

        def has_committed(steps):
            assert standstill(world) is None
            return len(world.invariants.steps) >= steps

        world.until(lambda: has_committed(2), 200)
        alone = world.named("s0r2")
        world.network.partition([alone.peer], [peer for peer in world.homes if peer != alone.peer])
        world.changed()
        world.until(lambda: len(world.invariants.steps) >= 4, 400)
        world.until(lambda: has_committed(5), 200)
        assert alone.runtime.standstill().cause is Cause.QUORUM
