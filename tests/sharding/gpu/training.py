"""A short training of a pipeline whose stages are in one process, on any device."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from unittest import mock

import numpy as np

from sharding.config import AveragingConfig, CodecConfig, ModelConfig, OptimizerConfig
from sharding.engine import host_stash
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.plan.codec_steps import CodecSteps
from sharding.plan.partition import partition
from sharding.train_config import TrainConfig

MODEL = ModelConfig(vocab_size=64, hidden_size=128, num_layers=3, intermediate_size=96)
STEPS = 2


@dataclass(frozen=True)
class Setting:
    local: LocalConfig = field(default_factory=LocalConfig)
    codec: CodecConfig = field(default_factory=CodecConfig)
    optimizer: OptimizerConfig = field(default_factory=lambda: OptimizerConfig(warmup_steps=0))
    model: ModelConfig = MODEL
    stages: int = 2
    codec_steps: CodecSteps = field(default_factory=CodecSteps)
    averaging: AveragingConfig = field(default_factory=AveragingConfig)
    stashes: bool = False
    """The device counts as nearly full."""


@dataclass
class Training:
    losses: list[float] = field(default_factory=list)
    hashes: list[str] = field(default_factory=list)
    counts: dict = field(default_factory=dict)
    """Of stage 1 in the last step: `forward`, `backward` and `update`."""
    parameters: int = 0
    """Of stage 1."""


def engines_of(setting, device, rank=0, rendezvous=""):
    local = replace(setting.local, device=device)
    return [
        StageEngine(
            EngineSpec(
                model=setting.model,
                stage=one,
                optimizer=setting.optimizer,
                train=TrainConfig(seed=0, steps=10, num_microbatches=1),
                local=local,
                rank=rank,
                rendezvous=rendezvous,
                codec=setting.codec,
                codec_steps=setting.codec_steps,
                averaging=setting.averaging,
            )
        )
        for one in partition(setting.model, setting.stages)
    ]


def train(gpu, rank, rendezvous, setting):
    """Train, move the state out and in again, and validate. All ranks have the same samples. Without `gpu`: the CPU."""
    engines = engines_of(setting, "cpu" if gpu is None else gpu.card.device.type, rank, rendezvous)
    training = Training(parameters=engines[1].parameters_count)
    ids = np.random.default_rng(0).integers(0, setting.model.vocab_size, (2, 17)).astype(np.uint16)
    tokens, labels = ids[:, :-1].copy(), ids[:, 1:].copy()

    def counted(name, engine, function, *arguments):
        with gpu.counting() if gpu and engine is engines[1] else nullcontext() as counts:
            result = function(*arguments)
        if counts:
            training.counts[name] = counts
        return result

    def forward(key, keep):
        x = tokens
        for engine in engines[:-1]:
            x = counted("forward" if keep else "validation", engine, engine.forward, key, x, keep, labels)
        return x

    for step in range(setting.codec_steps.total(STEPS)):
        with mock.patch.object(host_stash, "MIN_FREE", 2.0 if setting.stashes else 0.0):
            x = forward((step, 0), True)
        result = counted(
            "backward", engines[-1], engines[-1].loss, (step, 0), x, labels, 1 / setting.local.data_parallel
        )
        training.losses.append(result.loss)
        gradient = result.gradient
        for engine in engines[-2::-1]:
            gradient = counted("backward", engine, engine.backward, (step, 0), gradient)
        training.hashes = [counted("update", engine, _update, engine, step) for engine in engines]
    for engine in engines:
        state = [(address, values.clone()) for address, values in engine.named_state()]
        assert all(values.is_cpu for _, values in state)
        engine.load_named_state(state if rank == 0 else None)
    assert [engine.parameter_hash() for engine in engines] == training.hashes
    training.losses.append(engines[-1].evaluate(forward((step + 1, 0), False), labels))
    return training


def _update(engine, step):
    interval = engine.spec.averaging.interval
    if interval > 1:
        engine.inner_step(step)
        if (step + 1) % interval == 0:
            first = step + 1 - interval
            engine.apply_round(engine.export_round(first, interval), first, interval)
        return engine.parameter_hash()
    calibrates = engine.spec.codec_steps.calibrates(step)
    engine.apply(engine.calibration.export_calibration() if calibrates else engine.export_gradient(), 1.0, step)
    return engine.parameter_hash()
