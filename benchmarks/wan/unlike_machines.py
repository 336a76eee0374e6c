"""Participants of unlike speed: how close a run comes to what its machines could train at most.

Half of the devices have a quarter of the speed. Uplinks are drawn between 20 and 300 Mbit/s and scaled as the links of
the other runs. In the bound, nobody ever waits: a participant trains as many tokens a second as its device or its
uplink allows, a stage as many as its participants together, and the slowest stage limits the pipeline.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from statistics import fmean
from typing import Final

from benchmarks.wan.virtual_runs import both_ways, virtual_run
from benchmarks.wan.wan_run import STAGES, TOKENS_PER_S
from orchestrator.config.loading import load
from orchestrator.planning.layouts.placement import PlacementSearch, StageCost
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.steps.connections import HomeConnection
from sharding.plan.partition import StageSpec

REPLICAS: Final = 2
SCALE: Final = 1 / 80
"""Of the other runs' links to 80 Mbit/s."""
SETS: Final = 3
"""Of random machines."""


def heterogeneous_efficiency(settings: Sequence[str]) -> float:
    """Return the tokens/s of runs in virtual time over their bound, the mean of some random sets of machines."""
    return fmean(efficiency(settings, seed) for seed in range(SETS))


def efficiency(settings: Sequence[str], seed: int) -> float:
    """Return the tokens/s of one set of machines over its bound."""
    chance = random.Random(seed)
    config = load(None, settings)
    mbps = [chance.uniform(20, 300) * SCALE for _ in range(STAGES * REPLICAS)]
    speeds = [TOKENS_PER_S / (1 if number % 2 else 4) for number in range(len(mbps))]
    sent = both_ways(config.codec, config.model) / 2

    def cost(stage: StageSpec) -> StageCost:
        neighbours = 2 - stage.embedding - stage.head
        return StageCost(1.0, 1.0, neighbours * sent, neighbours * sent)

    machines = [
        PlannedParticipant("", speed, connection=HomeConnection.of_mbps(rate, 0, 0))
        for speed, rate in zip(speeds, mbps, strict=True)
    ]
    best = PlacementSearch(machines, STAGES, cost).search(STAGES, REPLICAS, trials=300)
    places = ", ".join(
        f"{{who: stage-{stage}/{replica}, tokens_per_s: {speeds[number]}, up_mbps: {mbps[number]}}}"
        for stage, group in enumerate(best.groups)
        for replica, number in enumerate(group)
    )
    run = virtual_run(
        load(
            None,
            [
                *settings,
                f"layout.replicas={REPLICAS}",
                f"train.max_in_flight={4 * STAGES}",  # slow replicas hold their microbatches for long
                "emulate.delay_ms=25",
                f"emulate.overrides=[{places}]",
            ],
        ),
        seed,
    )
    return run.step_tokens / run.seconds / best.rate
