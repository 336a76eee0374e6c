"""Stands in for a codec that learns: each boundary has sums over the microbatches that a side has counted."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace

import numpy as np

from actors.interface.spec import ParticipantSpec
from actors.steps.shared.setup import StepSetup
from sharding.codecs.gradient_layout import GradientLayout
from sharding.config import CodecConfig
from sharding.plan.partition import StageSpec, partition
from tests.worlds.runtime.numpy_engine import Array, NumpyEngine
from tests.worlds.runtime.numpy_model import parameter_shapes

SUMS = 3
UNNOTICED = 2.0**-80
PART_BYTES = 40_000
"""The leader takes a part for this large, so that a thin uplink is below what the run needs."""
Learned = Callable[[int, int, Array], None]
"""Takes a boundary, the first step of a round, and the sums from which one side learns."""


def _boundaries(stage: StageSpec) -> list[int]:
    return [stage.index - 1] * (not stage.embedding) + [stage.index] * (not stage.head)


def with_sums(setup: StepSetup) -> StepSetup:
    """Return the protocol's settings for such engines. Their messages stay dense."""
    layouts = []
    for stage in partition(setup.model, setup.stages):
        parameters = sum(map(math.prod, parameter_shapes(setup.model, stage).values()))
        layouts.append(GradientLayout(((1, parameters),), SUMS * len(_boundaries(stage))))
    return replace(setup, gradient_layouts=tuple(layouts), codec=CodecConfig("transform"), part_bytes=PART_BYTES)


class LearningEngine(NumpyEngine):
    """Its parts end with the sums, as those of the real engine do."""

    def __init__(self, spec: ParticipantSpec, seed: int, learned: Learned) -> None:
        super().__init__(spec, seed)
        self._learned = learned

    def export_gradient(self, out: Array | None = None) -> Array:
        """A single step has no sums."""
        tail = np.zeros(SUMS * len(_boundaries(self.stage)), np.float32)
        return np.concatenate([super().export_gradient(), tail], out=out)

    def export_round(self, step: int, length: int, out: Array | None = None) -> Array:
        """Append the sums."""
        sums = sum(np.array([1, own - step + 1, index + 1]) for own, index in self.counted) * np.ones(SUMS)
        tail = np.tile(sums * UNNOTICED, len(_boundaries(self.stage))).astype(np.float32)
        return np.concatenate([super().export_round(step, length), tail], out=out)

    def apply_round(self, average: Array, step: int, length: int, learn: bool = True) -> None:
        """Say what is learned."""
        all_sums = average[self.parameters_count :].reshape(-1, SUMS).astype(np.float64) / UNNOTICED
        for boundary, sums in zip(_boundaries(self.stage), all_sums, strict=True):
            self._learned(boundary, step, sums * learn)
        super().apply_round(average, step, length, learn)
