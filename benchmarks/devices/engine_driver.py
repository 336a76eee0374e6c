"""The engine of one rank of a benchmark, and microbatches of random values for it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from benchmarks.devices.activations import encoded, random_activation
from benchmarks.devices.rank_settings import RankSettings
from sharding.config import DENSE, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.plan.partition import StageSpec, partition
from sharding.train_config import TrainConfig

STEPS = 100


def build_engine(settings: RankSettings, rank: int, **sections: Any) -> StageEngine:
    """Return the engine of one rank. `sections` replace those of its `EngineSpec`."""
    spec = EngineSpec(
        model=settings.model,
        stage=served_stage(settings),
        optimizer=OptimizerConfig(warmup_steps=0),
        train=TrainConfig(steps=STEPS, seed=1),
        local=settings.local,
        rank=rank,
        rendezvous=settings.rendezvous,
        codec=DENSE,
    )
    return StageEngine(replace(spec, **sections))


def served_stage(settings: RankSettings) -> StageSpec:
    """Return the middle stage."""
    return partition(settings.model, settings.stages)[settings.stages // 2]


class EngineDriver:
    """Computes microbatches of random values, and updates the engine's parameters.

    Args:
        engine: of this rank.
        settings: size of the microbatches.
    """

    def __init__(self, engine: StageEngine, settings: RankSettings) -> None:
        self.engine = engine
        self._stage = served_stage(settings)
        self._step = 0
        x = random_activation(settings)
        self._input = encoded(x, settings)
        self._gradient = encoded(x * 1e-4, settings)
        self._ids = np.zeros(x.shape[:2], np.int32)

    def run(self, index: int = 0) -> None:
        """Compute one microbatch, forward and backward."""
        key = (self._step, index)
        if self._stage.head:
            self.engine.loss(key, self._ids if self._stage.embedding else self._input, self._ids, 1.0)
        else:
            self.engine.forward(key, self._input, keep=True)
            self.engine.backward(key, self._gradient)
        self.engine.finish_weight_gradients(key)

    def run_together(self, count: int) -> None:
        """Compute the forward passes of some microbatches, and then their backward passes, as 1F1B does."""
        if self._stage.head:
            for index in range(count):
                self.run(index)
            return
        for index in range(count):
            self.keep(index)
        for index in range(count):
            self.engine.backward((self._step, index), self._gradient)
            self.engine.finish_weight_gradients((self._step, index))

    def keep(self, index: int) -> None:
        """Compute only forward, and keep the activations."""
        self.engine.forward((self._step, index), self._input, keep=True)

    def update(self) -> None:
        """Update the parameters with the gradients of this step and hash them, as the only replica of a stage does."""
        self.engine.keep_gradient()
        self.engine.apply(None, 1.0, self._step)
        self.engine.parameter_hash()
        self._step += 1
