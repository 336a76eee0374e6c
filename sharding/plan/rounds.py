"""Rounds of local steps (DiLoCo; Douillard et al., arXiv 2311.08105), as pure functions of the step. No torch.

In a round, each replica takes inner steps on its own microbatches. At its end, the replicas average how far their
weights have moved, and all take the same outer step from the weights with which the round began.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, field

from sharding.config import AveragingConfig
from sharding.plan.codec_steps import CodecSteps

FULL_ROUND = 16
"""Steps from which a round counts as full for the outer step, however long the interval is."""


@dataclass(frozen=True)
class Rounds:
    """How the steps of a run are divided into rounds."""

    averaging: AveragingConfig
    steps: int
    """The steps of the run, with those that calibrate the codec."""
    codec_steps: CodecSteps = field(default_factory=CodecSteps)

    def length(self, step: int) -> int:
        """Return the steps of the round that begins at `step`, unless it is ended early. Any step may begin one.

        A step that calibrates or scores is a round of its own, and so is the closing step, number `steps`.
        """
        if self.codec_steps.scores(step):
            return 1
        averaging = self.averaging
        calibrating = self.codec_steps.calibrating
        later = calibrating[bisect_left(calibrating, step) :]
        length = min(averaging.interval, min(later[:1], default=self.steps) - step, self.steps - step)
        if averaging.growth:
            length = min(length, 1 + int(averaging.growth * self.codec_steps.updates_before(step)))
        return max(1, length)

    def starting_at(self, step: int = 0) -> Iterator[range]:
        """Yield the steps of each round from `step` on, if none ends early."""
        while step < self.steps:
            steps = range(step, step + self.length(step))
            yield steps
            step = steps.stop


def outer_rule(averaging: AveragingConfig, length: int) -> tuple[float, float]:
    """Return learning rate and momentum of the outer step after a round of `length` steps.

    A full round has those of the settings. The shorter a round, the nearer it is to the plain mean of the weights.
    """
    part = fullness(averaging, length)
    if part == 1:
        return averaging.outer_lr, averaging.outer_momentum
    return 1 + (averaging.outer_lr - 1) * part, averaging.outer_momentum * part


def fullness(averaging: AveragingConfig, length: int) -> float:
    """Return how far the outer optimizer counts after a round: from 0 for a single step to 1 for a full round."""
    full = min(averaging.interval, FULL_ROUND)
    return 1.0 if length >= full else (length - 1) / (full - 1)


def stage_clip_factor(norm: float, max_grad_norm: float, stages: int) -> float:
    """Return the factor for a stage's gradient in an inner step, where the norm over all stages is not known.

    If every stage is clipped, that norm is `max_grad_norm`.
    """
    return min(1.0, max_grad_norm / math.sqrt(stages) / (norm + 1e-6)) if max_grad_norm > 0 else 1.0
