"""Pipeline schedules by name: in which order a stage computes, and how many microbatches are in the pipeline.

`ShardQueue` follows them in runs, and the planner's simulation of a step does, too.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from actors.steps.shared.shard_jobs import JobKind
from sharding.train_config import ScheduleName, TrainConfig

NO_LIMIT: Final = 1 << 30
MAX_RUNNING: Final = 2
"""Jobs that the shards have at a time: one runs and one waits, so that they never idle for a round trip."""
HOLDER_IN_FLIGHT: Final = 4
"""The microbatches for whose activations an open run's holder, which keeps a stage on its CPU, has memory."""


@dataclass(frozen=True)
class PipelineSchedule:
    """What a replica computes next, of the passes that have their input."""

    name: str
    backward_first: bool
    """Whether a backward pass goes before forward passes that wait."""
    weights_apart: bool = False
    """Whether weight gradients are computed apart from the backward pass, when nothing else can be computed."""
    stashed: Callable[[int, int], int] = lambda stages, stage: NO_LIMIT
    """(number of stages, stage) -> microbatches between their forward and their backward pass at a replica, at most."""
    in_flight: Callable[[int], int] = lambda stages: NO_LIMIT
    """Number of stages -> microbatches that an origin keeps in the pipeline at most."""
    queued: int = 1
    """Passes that a device has been given. They are not overtaken by more urgent ones."""
    loss_is_one_pass: bool = False
    """Whether the last stage computes forward and backward pass of a microbatch without a break."""

    def cost(self, kind: JobKind) -> float:
        """Return a job's share of the work for one microbatch.

        The forward pass, the gradient of the input and the gradients of the weights take a third each.
        """
        thirds = {JobKind.BACKWARD: 2, JobKind.LOSS: 3}.get(kind, 1)
        if self.weights_apart and thirds > 1:  # the weight gradients are a job of their own
            thirds -= 1
        return thirds / 3


ONE_F_ONE_B: Final = PipelineSchedule(
    "1f1b",
    backward_first=True,
    in_flight=lambda stages: 2 * stages,
    queued=MAX_RUNNING,
    loss_is_one_pass=True,
)
"""Backward passes go first, so that few activations are stashed (Narayanan et al., PipeDream). A bound on the
microbatches in flight replaces PipeDream's bound for each stage, which leaves devices idle if messages take long."""
ZERO_BUBBLE: Final = replace(ONE_F_ONE_B, name="zero-bubble", weights_apart=True)
"""A schedule like 1F1B, in which the gradient of a stage's input leaves before weight gradients are computed, and these
fill the time in which the stage would wait (Qi et al., ZB-H1, arXiv 2401.10241)."""
GPIPE: Final = PipelineSchedule("gpipe", backward_first=False, queued=MAX_RUNNING, loss_is_one_pass=True)
"""Forward passes go first, and nothing limits how many activations are stashed (Huang et al., arXiv 1811.06965)."""

SCHEDULES: Final = {ScheduleName(schedule.name): schedule for schedule in (ZERO_BUBBLE, ONE_F_ONE_B, GPIPE)}
"""The schedules that runs can have."""


def schedule_of(train: TrainConfig) -> PipelineSchedule:
    """Return the schedule of a run."""
    schedule = SCHEDULES[train.schedule]
    in_flight = train.max_in_flight
    return replace(schedule, in_flight=lambda stages: in_flight) if in_flight else schedule
