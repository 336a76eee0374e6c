"""Compares predicted steps with those of whole participants in virtual time, whatever else the machine does.

The participants run the product's protocols. Only clock, network and devices are simulated.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from statistics import median

from actors.steps.pipeline.schedules import schedule_of
from benchmarks.plan.compared_step import ComparedStep
from benchmarks.testbed.virtual_steps import STEPS, virtual_steps
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.steps.pipeline_simulation import BoundaryBytes, StageReplica
from orchestrator.planning.steps.planned_step import PlannedStep
from orchestrator.testing.network import Quality
from sharding.codecs.formats import Direction, boundary_bytes_per_token
from sharding.train_config import TrainConfig
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld

MICROBATCHES = 12
SIZE = 2
LENGTH = 2048
UPDATE_S = 0.07
"""Time in these worlds to export a gradient and to apply an update."""


@dataclass(frozen=True)
class VirtualRun:
    """A run with links of the same kind everywhere."""

    replicas: tuple[int, ...]
    """Of each stage; the same number everywhere."""
    compute_s: float = 0.4
    """Mean time of a microbatch in a stage."""
    delay_s: float = 0.01
    up: float = 0.0
    """Uplink in bytes/s; 0 for unlimited."""
    in_flight: int = 0
    """Microbatches of one origin in the pipeline; 0 for twice the number of stages."""

    def measure(self) -> float:
        """Return the mean duration of a step in virtual time."""
        train = {"num_microbatches": MICROBATCHES, "microbatch_size": SIZE, "seq_len": LENGTH, "validate_every": 0}
        spec = base_spec(len(self.replicas), min(self.replicas), steps=STEPS, max_in_flight=self.in_flight, **train)
        with RuntimeWorld(
            1, self.replicas, spec, Quality(self.delay_s, 0.0, up_bytes_per_s=self.up), self.compute_s
        ) as world:
            return virtual_steps(world).seconds

    def predict(self) -> float:
        """Return the duration of a step that the planner expects."""
        model = (spec := base_spec(len(self.replicas), 1)).model
        codec = spec.codec
        home = HomeConnection(up=self.up or float("inf"), delay_s=self.delay_s)
        sizes = (float(SIZE * LENGTH * boundary_bytes_per_token(codec, model, way)) for way in Direction)
        replicas = [
            StageReplica(stage, self.compute_s, home) for stage, count in enumerate(self.replicas) for _ in range(count)
        ]
        boundaries = [BoundaryBytes(*sizes)] * (len(self.replicas) - 1)
        nothing = [0.0] * len(self.replicas)  # this model's gradients are a few hundred bytes
        schedule = schedule_of(TrainConfig(max_in_flight=self.in_flight))
        step = PlannedStep(replicas, MICROBATCHES, boundaries, nothing, schedule, UPDATE_S)
        return step.forecast().seconds


RUNS = {
    "2 stages": VirtualRun((1, 1)),
    "4 stages": VirtualRun((1, 1, 1, 1)),
    "3 stages of 2": VirtualRun((2, 2, 2)),
    "2 stages of 3": VirtualRun((3, 3)),
    "slow links": VirtualRun((1, 1, 1), up=160_000),
    "slow links, 2 replicas": VirtualRun((2, 2, 2), up=160_000),
    "long delay": VirtualRun((1, 1, 1), delay_s=0.5),
    "long delay, few in flight": VirtualRun((1, 1, 1), delay_s=0.3, in_flight=1),
}


def compare_in_virtual_time(only: str = "") -> dict[str, float]:
    """Return the figures of all runs whose name contains `only`."""
    errors = []
    for name, run in RUNS.items():
        if only in name:
            step = ComparedStep(run.predict(), run.measure())
            sys.stderr.write(f"{name}, in virtual time: {step}\n")
            errors.append(step.error)
    return {"plan_virtual_error_p50": median(errors), "plan_virtual_error_max": max(errors)}
