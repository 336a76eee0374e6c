"""A voter that the mesh does not know loses its vote after two minutes. One that the mesh knows keeps it."""

from __future__ import annotations

from orchestrator.testing.faults import WorldFault
from tests.integration.helpers import voters
from tests.worlds.runtime.faults import begin
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.trace import Trace


def slow_run() -> RuntimeWorld:
    """Three replicas of one stage, with steps for more than three minutes."""
    return RuntimeWorld(1, [3], base_spec(1, 3, steps=6, validate_every=0), compute_s=20.0, trace=Trace())


def test_a_voter_that_does_not_return_from_a_power_cut_is_removed() -> None:
    with slow_run() as world:
        world.run(30.0)
        for home in world.up():
            world.crash(home, machine=True)
        world.restart(world.named("s0r0"))
        world.restart(world.named("s0r1"))
        world.run(110.0)
        assert "s0r2" in voters(world)
        world.until(lambda: "s0r2" not in voters(world), 60.0, "the removal")
        assert world.settle(1000.0) == ""


def test_a_voter_that_only_some_cannot_reach_is_not_taken_for_dead() -> None:
    with slow_run() as world:
        world.run(30.0)
        begin(world, WorldFault(30.0, "pair", ("s0r0", "s0r2"), 150.0))
        world.run(140.0)
        assert not any(home.participant.context.peers.gone for home in world.up())
