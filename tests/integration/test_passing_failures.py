"""When the cause of a failure ends, a run of whole participants recovers by itself."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.core.setup import ConsensusConfig
from orchestrator.simulation.runtime.numpy_engine import NumpyEngine
from orchestrator.simulation.runtime.numpy_model import base_spec
from orchestrator.simulation.runtime.world import RuntimeWorld
from sharding.config import AveragingConfig

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("sleeps", "restarts"), [("s1r0", "s0r0"), ("s0r0", "s1r0")])
def test_a_round_goes_on_after_one_home_has_slept_and_the_other_has_restarted(sleeps: str, restarts: str) -> None:
    """The sleeper keeps its inner steps, while the other home begins the round again."""
    spec = base_spec(2, 1, steps=16, num_microbatches=2, validate_every=0, local_snapshot_interval=8)
    spec = replace(spec, averaging=AveragingConfig(8, growth=0.0), consensus=ConsensusConfig(0, 0.02))
    with RuntimeWorld(0, [1, 1], spec, engine=NumpyEngine) as world:
        sleeper, other = world.named(sleeps), world.named(restarts)
        world.until(lambda: 7 in world.invariants.steps and sleeper.participant.step >= 13, 600)
        world.pause(sleeper, 40)
        world.crash(other, machine=True)
        world.run(20)
        world.restart(other)
        assert world.until(lambda: 15 in world.invariants.steps, 300, must=False)
