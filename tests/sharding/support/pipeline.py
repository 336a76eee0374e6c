"""Two stages in one process, and the same training in plain torch, for comparison."""

from __future__ import annotations

from functools import cache
from typing import Any

import numpy as np
import torch

from sharding.codecs.boundary import build_boundaries
from sharding.codecs.whole_model import Crossings
from sharding.config import DENSE, CodecConfig, ModelConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.model.loss import mean_cross_entropy
from sharding.model.stage import whole_model
from sharding.optimizers.builder import build_whole_optimizer
from sharding.optimizers.groups import set_learning_rate
from sharding.plan.lr_schedule import learning_rate
from sharding.plan.partition import partition
from sharding.train_config import TrainConfig

MODEL = ModelConfig(vocab_size=64, hidden_size=32, num_layers=4, num_heads=4, num_kv_heads=2, intermediate_size=48)
STEPS, MICROBATCHES, BATCH, TOKENS = 4, 4, 2, 8
IDLE_STEP = 3
"""The replica counts no microbatch in this step."""


def optimizer(name: str) -> OptimizerConfig:
    """Return an optimizer without clipping, with a cosine schedule."""
    lr = 0.1 if name == "sgd" else 1e-3
    return OptimizerConfig(name=name, lr=lr, max_grad_norm=0.0, schedule="cosine", warmup_steps=2, weight_decay=0.1)


def samples(step: int) -> list[np.ndarray]:
    """Return the microbatches of a step, each [B, T + 1]."""
    rng = np.random.default_rng(step)
    return [rng.integers(0, 64, (BATCH, TOKENS + 1), dtype=np.int32) for _ in range(MICROBATCHES)]


@cache
def reference(name: str, codec: CodecConfig = DENSE) -> tuple[list[list[float]], dict[str, torch.Tensor]]:
    """Train the whole model in plain torch; return the losses of every step and the final parameters."""
    whole, config = whole_model(MODEL, 0), optimizer(name)
    Crossings(whole, partition(MODEL, 2), build_boundaries(codec, MODEL, 2))
    updates = build_whole_optimizer(dict(whole.named_parameters()), config)
    losses = []
    for step in range(STEPS):
        set_learning_rate(updates, learning_rate(config, step, STEPS))
        for parameter in whole.parameters():
            parameter.grad = torch.zeros_like(parameter)
        row = []
        for sample in samples(step):
            ids = torch.from_numpy(sample).long()
            loss = mean_cross_entropy(whole(ids[:, :-1]), ids[:, 1:])
            if step != IDLE_STEP:
                torch.autograd.backward(loss / MICROBATCHES)
            row.append(loss.item())
        updates.step()
        losses.append(row)
    return losses, {name: parameter.detach() for name, parameter in whole.named_parameters()}


class Pipeline:
    """Two stages in this process, on this rank's slice of the batch.

    settings: more settings of the section `local`.
    """

    def __init__(
        self,
        zero: int,
        config: OptimizerConfig,
        rank: int = 0,
        world_size: int = 1,
        rendezvous: str = "",
        codec: CodecConfig = DENSE,
        **settings: Any,
    ) -> None:
        self.rank, self.world_size = rank, world_size
        local = LocalConfig(data_parallel=world_size, zero_stage=zero, device="cpu", **settings)
        self.engines = [
            StageEngine(
                EngineSpec(
                    model=MODEL,
                    stage=stage,
                    optimizer=config,
                    train=TrainConfig(seed=0, steps=STEPS, num_microbatches=1),
                    local=local,
                    rank=rank,
                    rendezvous=rendezvous,
                    codec=codec,
                )
            )
            for stage in partition(MODEL, 2)
        ]

    def mine(self, sample: np.ndarray) -> np.ndarray:
        """Return this rank's part of a microbatch."""
        size = len(sample) // self.world_size
        return np.ascontiguousarray(sample[self.rank * size : (self.rank + 1) * size])

    def forward(self, step: int, index: int, sample: np.ndarray) -> tuple[np.ndarray, ...]:
        """Run stage 0 forward."""
        return self.engines[0].forward((step, index), np.ascontiguousarray(self.mine(sample)[:, :-1]), keep=True)

    def loss(
        self, step: int, index: int, sample: np.ndarray, x: tuple[np.ndarray, ...]
    ) -> tuple[float, tuple[np.ndarray, ...]]:
        """Run stage 1 forward and backward."""
        labels = np.ascontiguousarray(self.mine(sample)[:, 1:])
        result = self.engines[1].loss((step, index), x, labels, 1.0 / (MICROBATCHES * self.world_size))
        assert result.gradient is not None
        return result.loss, result.gradient

    def train(self, step: int, *, double: bool = False) -> list[float]:
        """Run a step in 1F1B order with a repeated microbatch. Step 2 begins with work that is discarded.

        double: count the repeated microbatch twice, which is wrong.
        """
        data = samples(step)
        if step == 2:
            x = self.forward(step, 0, data[0])
            self.engines[0].backward((step, 0), self.loss(step, 0, data[0], x)[1])
            self.forward(step, 1, data[1])
            for engine in self.engines:
                engine.discard()
        waiting = {index: self.forward(step, index, data[index]) for index in (0, 1)}
        losses = [0.0] * MICROBATCHES
        for index in range(MICROBATCHES):
            losses[index], gradient = self.loss(step, index, data[index], waiting[index])
            if index == 1:
                _, again = self.loss(step, index, data[index], waiting[index])
                assert all(np.array_equal(a, b) for a, b in zip(gradient, again, strict=True))
            if double and index == 3:
                self.engines[1]._work.counted.clear()
                self.loss(step, index, data[index], waiting[index])
            self.engines[0].backward((step, index), gradient)
            if index + 2 < MICROBATCHES:
                waiting[index + 2] = self.forward(step, index + 2, data[index + 2])
        for engine in self.engines:
            if step == IDLE_STEP:
                engine.discard()
            engine.apply(engine.export_gradient(), 1.0, step)
        return losses

    def error(self, expected: dict[str, torch.Tensor]) -> float:
        """Return the largest relative difference of any parameter."""
        worst = 0.0
        for engine in self.engines:
            for name, value in engine.full_parameters():
                scale = expected[name].abs().max().item()
                worst = max(worst, (value - expected[name]).abs().max().item() / scale)
        return worst
