"""Engines that take local steps along given routes, and the reference that follows the same."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from orchestrator.config.run_config import RunConfig
from orchestrator.run.reference.local_steps import ReplicatedModel
from orchestrator.run.reference.routes import RoundRoutes
from orchestrator.run.reference.training import train_steps
from sharding.config import DENSE, AveragingConfig, LayoutConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.plan.codec_steps import CodecSteps
from sharding.plan.partition import partition
from sharding.train_config import TrainConfig
from tests.sharding.support.moves import ONE
from tests.sharding.support.pipeline import BATCH, MICROBATCHES, MODEL, TOKENS, samples

AVERAGING = AveragingConfig(interval=3, outer_lr=0.7, outer_momentum=0.6)
STEPS = 6
UNEVEN, ALONE = ["aa", "ab", "ba", "aa"], ["aa"] * MICROBATCHES
ROUNDS = (RoundRoutes(0, [ALONE]), RoundRoutes(1, [UNEVEN, ALONE, UNEVEN]), RoundRoutes(4, [UNEVEN, ["bb"] * 4]))
"""Replica b computes for the first time in the second round, and each replica misses a step."""


def inner(name):
    """Return an optimizer that clips. The large `eps` keeps AdamW from amplifying the rounding of tiny gradients."""
    lr = 0.1 if name == "sgd" else 1e-3
    return OptimizerConfig(name=name, lr=lr, momentum=0.5, eps=1e-5, max_grad_norm=0.5, warmup_steps=2)


class Samples:
    def microbatch(self, step, index):
        return samples(step)[index]


class Replicas:
    """Two stages with a replica of each name; this rank of all of them."""

    def __init__(self, optimizer, names="ab", place=ONE, model=MODEL, averaging=AVERAGING, codec=DENSE, **local):
        train = TrainConfig(STEPS, MICROBATCHES, BATCH, TOKENS, validate_every=0)
        sections = {"model": model, "optimizer": optimizer, "train": train, "codec": codec, "averaging": averaging}
        self.config = RunConfig(**sections, layout=LayoutConfig(stages=2))
        self.local, self.rank = replace(place.local, **local), place.rank
        self.stages = [
            {
                name: StageEngine(
                    EngineSpec(
                        model=model,
                        stage=stage,
                        optimizer=optimizer,
                        train=TrainConfig(seed=0, steps=STEPS, num_microbatches=MICROBATCHES),
                        local=self.local,
                        rank=place.rank,
                        rendezvous=place.rendezvous,
                        codec=codec,
                        codec_steps=CodecSteps(),
                        averaging=averaging,
                    )
                )
                for name in names
            }
            for stage in partition(model, 2)
        ]
        self.engines = [engine for stage in self.stages for engine in stage.values()]

    def compute(self, step, index, route):
        first, last = (stage[name] for stage, name in zip(self.stages, route, strict=True))
        parts = self.local.data_parallel
        sample = np.split(samples(step)[index], parts)[self.rank // self.local.tensor_parallel]
        ids, labels = sample[:, :-1].copy(), sample[:, 1:].copy()
        x = first.forward((step, index), ids, True, labels)
        first.backward((step, index), last.loss((step, index), x, labels, 1 / MICROBATCHES / parts).gradient)

    def step(self, step, routes):
        for index, route in enumerate(routes):
            self.compute(step, index, route)
        for engine in self.engines:
            engine.inner_step(step)

    def average(self, first, length):
        for stage in self.stages:
            total = sum(engine.export_round(first, length) for engine in stage.values())
            for engine in stage.values():
                engine.apply_round(total, first, length)

    def train(self, rounds=ROUNDS):
        for one in rounds:
            for step, routes in zip(one.steps, one.routes, strict=True):
                self.step(step, routes)
            self.average(one.first, len(one.steps))
        return self

    def hashes(self):
        return [sorted({engine.parameter_hash() for engine in stage.values()}) for stage in self.stages]

    def error(self):
        """Return how far the parameters are from the reference after `ROUNDS`, relative to the largest one."""
        config, reference = self.config, ReplicatedModel(self.config, ROUNDS)
        train_steps(reference, config.optimizer, config.train, Samples(), lambda _: None, CodecSteps())
        expected = reference.weights()
        return max(
            float((values - expected[name]).abs().max() / expected[name].abs().max())
            for engine in self.engines
            for name, values in engine.full_parameters()
        )
