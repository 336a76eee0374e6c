"""Predicts published step times of another system: Protocol NanoGPT, a speedrun over simulated slow links.

Its first two records (github.com/PluralisResearch/ProtocolNanoGPT, `records/`) train 524,288 tokens a step in eight
stages of one layer of width 1024 on eight GPUs, with the 1F1B schedule. A microbatch has 8 or 16 sequences of 1,024
tokens. Each message occupies the receiver's link for its bytes at 200 Mbit/s and 50 ms; sending takes no time.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from actors.steps.pipeline.schedules import PipelineSchedule
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.steps.pipeline_simulation import (
    BoundaryBytes,
    PipelineSimulation,
    PipelineWork,
    StageReplica,
)

STAGES: Final = 8
STEP_TOKENS: Final = 524_288
SCHEDULE: Final = PipelineSchedule("1f1b", backward_first=False, stashed=lambda stages, stage: stages - stage)
"""A forward pass after each backward pass, with as few activations as possible (Narayanan et al., PipeDream)."""
LINK: Final = HomeConnection(down=200e6 / 8, message_s=0.05)


@dataclass(frozen=True)
class PublishedStep:
    """One record."""

    seconds: float
    """Measured duration of a step."""
    sequences: int
    """Of 1,024 tokens, in a microbatch."""
    token_bytes: int
    """Bytes of a token over a boundary, in each direction."""

    def predict(self, stage_s: float) -> float:
        """Return the duration of a step if each stage computes for so many seconds in it."""
        tokens = self.sequences * 1024
        microbatches = STEP_TOKENS // tokens
        replicas = [StageReplica(stage, stage_s / microbatches, LINK) for stage in range(STAGES)]
        boundary = BoundaryBytes(float(tokens * self.token_bytes), float(tokens * self.token_bytes))
        work = PipelineWork(replicas, [range(STAGES)] * microbatches, [boundary] * (STAGES - 1), SCHEDULE)
        return PipelineSimulation(work).run().seconds

    def stage_seconds(self) -> float:
        """Return the compute time of a stage with which the prediction is right."""
        low = 0.0
        high = self.seconds
        while high - low > 1e-3:
            middle = (low + high) / 2
            low, high = (low, middle) if self.predict(middle) > self.seconds else (middle, high)
        return low


DENSE: Final = PublishedStep(100.475, 8, 2048)
"""Activations in bf16."""
SUBSPACE: Final = PublishedStep(19.889, 16, 322)
"""Activations in a subspace of 160 dimensions."""


def published_error() -> float:
    """Return the relative error of the slower record's step, predicted with the compute time of the faster one."""
    return abs(DENSE.predict(SUBSPACE.stage_seconds()) / DENSE.seconds - 1)
