"""Partitions that heal."""

from __future__ import annotations

from dataclasses import replace

import pytest

from orchestrator.testing.faults import WorldFault
from orchestrator.testing.home import Home
from tests.effort import some_seeds
from tests.integration.helpers import assert_trained, committed, spec, voters
from tests.worlds.runtime.faults import begin
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.trace import Trace

PLACES = tuple((f"s{stage}r{replica}", stage, replica) for stage in range(2) for replica in range(3))


def cut_off(home: Home, *, healed: bool) -> None:
    """Partition a participant from all others, or heal the partition."""
    node = home.runtime
    assert node is not None

    def keep(name: str, stage: int, replica: int) -> bool:
        return name == home.name

    home.inside(lambda: node.cut_off(None if healed else keep, both=True))


@pytest.mark.slow
def test_after_a_healed_partition_participants_that_joined_meanwhile_are_reached() -> None:
    """They were not known when the partition began."""
    run = replace(spec(2, 3, steps=24, num_microbatches=6, validate_every=0), places=PLACES)
    with RuntimeWorld(1, [3, 3], run, compute_s=0.6, trace=Trace()) as world:
        committed(world, 2)
        world.arrive("new")
        world.until(lambda: "new" in voters(world), 300, "the newcomer")
        alone = world.named("s1r2")
        cut_off(alone, healed=False)
        world.until(lambda: "s1r2" not in voters(world), 300, "the view without the one that is cut off")
        cut_off(alone, healed=True)
        world.until(lambda: "s1r2" in voters(world), 60, "its return")
        assert alone.runtime is not None
        assert all(link.up for link in alone.runtime.transport.links())
        world.settle(600)
        assert_trained(world)


@pytest.mark.slow
@pytest.mark.parametrize("seed", some_seeds(6))
def test_microbatches_that_an_even_partition_has_lost_start_again_without_their_timeout(seed: int) -> None:
    run = spec(2, 2, steps=4, num_microbatches=8, validate_every=0)
    with RuntimeWorld(seed, [2, 2], run, compute_s=3.0, trace=Trace()) as world:
        committed(world, 1)
        began = world.now
        committed(world, 2)
        step_s = world.now - began
        world.run(step_s / 4)
        begin(world, WorldFault(world.now, "partition", ("s0r0", "s0r1"), 40.0))
        world.run(40.0)
        world.until(lambda: len(world.invariants.steps) > 2, step_s + 30, "the step after the partition")
