"""The simulated step takes as long as the real step protocol in virtual time."""

from __future__ import annotations

from itertools import pairwise
from statistics import fmean

import pytest

from actors.steps.pipeline.schedules import schedule_of
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.steps.pipeline_simulation import BoundaryBytes, StageReplica
from orchestrator.planning.steps.planned_step import PlannedStep
from orchestrator.testing.network import Quality
from sharding.train_config import ScheduleName, TrainConfig
from tests.worlds.steps.world import StepWorld

MICROBATCH_S, MICROBATCHES, STEPS = 0.9, 16, 6
UPDATE_S = 0.05
"""Times to export a gradient and to update in these worlds, together."""


def protocol_seconds(layout: list[int], delay_s: float, train: TrainConfig) -> float:
    """Return the mean duration of a step of the protocol, without the first steps."""
    world = StepWorld(
        1,
        layout,
        Quality(delay_s, 0.0),
        steps=STEPS,
        num_microbatches=MICROBATCHES,
        max_in_flight=train.max_in_flight,
        schedule=train.schedule,
        validate_every=0,
        rebalance=False,
    )
    world.shards.job_seconds = lambda job: schedule_of(train).cost(job.kind) * MICROBATCH_S
    assert world.settle(600) == ""
    times = [world.committed_at[step] for step in range(1, STEPS)]
    return fmean(after - before for before, after in pairwise(times))


@pytest.mark.slow
@pytest.mark.parametrize("schedule", [ScheduleName.ZERO_BUBBLE, ScheduleName.ONE_F_ONE_B])
@pytest.mark.parametrize(
    ("layout", "delay_s", "in_flight"),
    [([1, 1], 0.01, 4), ([1, 1, 1, 1], 0.01, 8), ([2, 2, 2], 0.01, 6), ([1, 1, 1], 0.5, 2), ([2, 1], 0.2, 3)],
)
def test_a_planned_step_takes_as_long_as_one_of_the_protocol(
    layout: list[int], delay_s: float, in_flight: int, schedule: ScheduleName
) -> None:
    train = TrainConfig(max_in_flight=in_flight, schedule=schedule)
    home = HomeConnection(delay_s=delay_s)
    replicas = [StageReplica(stage, MICROBATCH_S, home) for stage, count in enumerate(layout) for _ in range(count)]
    boundaries = [BoundaryBytes(0, 0)] * (len(layout) - 1)
    step = PlannedStep(replicas, MICROBATCHES, boundaries, [0.0] * len(layout), schedule_of(train), UPDATE_S)
    assert step.forecast().seconds == pytest.approx(protocol_seconds(layout, delay_s, train), rel=0.03)
