"""A run of whole participants names what makes it slow: shards, a line, latency or agreement."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from orchestrator.telemetry.profile.bottleneck import Limit
from orchestrator.telemetry.profile.run_profile import RunProfile, newest_timeline
from orchestrator.testing.home import Home
from orchestrator.testing.network import Quality
from sharding.train_config import ScheduleName
from tests.integration.helpers import committed, of_stage
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld

STEPS = 6
Slow = Callable[[RuntimeWorld], None]


def slow_shards(world: RuntimeWorld) -> None:
    """All replicas of stage 1 compute eight times as long as others."""
    for home in of_stage(world, 1):
        assert home.shards is not None
        home.inside(home.shards.slow_down, 8.0, 1e6)


def slow_uplink(world: RuntimeWorld) -> None:
    """An activation of s1r0 takes a third of a second."""
    _limit(world, world.named("s1r0"), 100_000.0)


def _limit(world: RuntimeWorld, sender: Home, rate: float) -> None:
    for peer in world.homes:
        world.network.set_pair(sender.peer, peer, Quality(0.01, 0.0, up_bytes_per_s=rate))


def latency(world: RuntimeWorld) -> None:
    """Each message takes a second."""
    world.network.quality = Quality(1.0, 0.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layout", "slow", "limit", "who", "stage"),
    [
        ([2, 2, 2], slow_shards, Limit.SHARDS, {"s1r0", "s1r1"}, 1),
        ([1, 1, 1], slow_uplink, Limit.UPLINK, {"s1r0"}, 1),
        ([2, 2, 2], latency, Limit.LATENCY, set(), None),
        ([3], latency, Limit.AGREEMENT, set(), None),
    ],
)
def test_the_bottleneck_of_a_run_is_what_was_made_slow(
    layout: list[int], slow: Slow, limit: Limit, who: set[str], stage: int | None
) -> None:
    spec = base_spec(len(layout), min(layout), steps=2 * STEPS, num_microbatches=12, seq_len=512, validate_every=0)
    with RuntimeWorld(5, layout, spec, compute_s=0.05) as world:
        committed(world, 2)
        slow(world)
        first = len(world.invariants.steps)
        committed(world, first + STEPS)
        run = RunProfile()
        for step in range(first, first + STEPS):
            run.add(world.invariants.steps[step])
    found = run.bottleneck
    assert found is not None
    assert (found.limit, set(found.participants), found.stage) == (limit, who, stage), found.sentence


@pytest.mark.slow
@pytest.mark.parametrize("line", ["uplink", "downlink"])
@pytest.mark.parametrize(("slow", "beside"), [("s0r0", "s1r0"), ("s1r0", "s0r0")])
def test_a_replica_with_a_slow_line_gets_work_in_proportion_to_it(line: str, slow: str, beside: str) -> None:
    """A tensor of 32 kB takes 0.9 s, which is three times as long as the computation of its microbatch."""
    spec = base_spec(2, 2, steps=STEPS, num_microbatches=16, microbatch_size=8, seq_len=256, validate_every=0)
    with RuntimeWorld(1, [2, 2], spec, compute_s=0.3) as world:
        if line == "uplink":
            _limit(world, world.named(slow), 32_768 / 0.9)
        else:
            world.network.limit_downlink(world.named(slow).peer, 32_768 / 0.9)
        committed(world, STEPS)
        counted = world.invariants.steps[STEPS - 1].counted
        assert len(counted[slow]) == pytest.approx(4, abs=1)
        assert len(counted[beside]) == pytest.approx(8, abs=1)


@pytest.mark.parametrize("schedule", list(ScheduleName))
@pytest.mark.slow
def test_the_timeline_of_a_step_shows_when_each_participant_computes_and_transfers(schedule: ScheduleName) -> None:
    """Four microbatches take 0.9 s each in both stages, and each of their tensors 0.3 s on the uplink of stage 0."""
    sizes = {"num_microbatches": 4, "microbatch_size": 8, "seq_len": 256}
    spec = base_spec(2, 1, steps=3, validate_every=0, schedule=schedule, **sizes)
    with RuntimeWorld(1, [1, 1], spec, compute_s=0.9) as world:
        _limit(world, world.named("s0r0"), 32_768 / 0.3)
        committed(world, 3)
        timeline = newest_timeline(list(world.invariants.steps.values()))
    assert timeline is not None and timeline["step"] == 1
    first, last = timeline["participants"]

    def seconds(lane: dict[str, Any], row: str, state: str) -> float:
        return lane[row].count(state) * lane["slice_s"]

    weights_s = 1.2 if schedule is ScheduleName.ZERO_BUBBLE else 0.0
    for lane in (first, last):
        computed = [seconds(lane, "devices", state) for state in "FBW"]
        assert computed == pytest.approx([1.2, 2.4 - weights_s, weights_s], rel=0.3), "simulated jobs vary so much"
    assert [seconds(first, "links", "s"), seconds(last, "links", "r")] == pytest.approx([1.2, 1.2], abs=0.15)
    assert first["devices"].index("F") < first["links"].index("s") < last["devices"].index("F")
    assert last["devices"].index("B") < first["devices"].index("B")
