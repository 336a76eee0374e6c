"""`tessera reference` trains as stages do that send each other compressed tensors."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest

from actors.interface.token_source import Int32
from orchestrator.run.reference.training import ReferenceStep, run_reference
from sharding.codecs.base import Arrays
from sharding.config import DENSE, CodecConfig, CodecOverride, ModelConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.engine.stage_codecs import StageCodecs
from sharding.plan.partition import partition
from sharding.train_config import TrainConfig

pytestmark = pytest.mark.usefixtures("one_rank")

MODEL = ModelConfig(vocab_size=64, hidden_size=32, num_layers=4, num_heads=4, num_kv_heads=2, intermediate_size=48)
SGD = OptimizerConfig(name="sgd", lr=0.1, max_grad_norm=0.0, schedule="constant", warmup_steps=1)
TRAIN = TrainConfig(steps=6, num_microbatches=2, microbatch_size=2, seq_len=8, validate_every=6)
STAGES = 3


class RandomTokens:
    """Token ids that depend on step and index alone."""

    fingerprint = "random"

    def microbatch(self, step: int, index: int) -> Int32:
        """Return [B, T + 1] ids."""
        return np.random.default_rng([step, index]).integers(0, 64, (2, 9), dtype=np.int32)

    def validation(self, index: int) -> Int32:
        """Return [B, T + 1] ids."""
        return self.microbatch(99, index)


def reference_steps(codec: CodecConfig, stages: int = STAGES) -> list[ReferenceStep]:
    """Return the steps of `tessera reference`."""
    steps: list[ReferenceStep] = []
    run_reference(MODEL, SGD, TRAIN, RandomTokens(), steps.append, threads=1, stages=stages, codec=codec)
    return steps


def stage_losses(codec: CodecConfig) -> list[float]:
    """Train in stages that exchange encoded tensors. Return the losses of the steps, then the validation loss."""
    first, *middle, last = (
        StageEngine(
            EngineSpec(
                model=MODEL,
                stage=stage,
                optimizer=SGD,
                train=TrainConfig(seed=TRAIN.seed, steps=TRAIN.steps, num_microbatches=1),
                codec=codec,
            )
        )
        for stage in partition(MODEL, STAGES)
    )

    def forward(sample: Int32, key: tuple[int, int], keep: bool) -> Arrays:
        x: Arrays = (sample[:, :-1].astype(np.uint8),)
        for engine in (first, *middle):
            x = engine.forward(key, x, keep, sample[:, 1:])
        return x

    losses = []
    for step in range(TRAIN.steps):
        total = 0.0
        for index in range(TRAIN.num_microbatches):
            sample, key = RandomTokens().microbatch(step, index), (step, index)
            result = last.loss(key, forward(sample, key, keep=True), np.ascontiguousarray(sample[:, 1:]), 1 / 2)
            total, gradient = total + result.loss, result.gradient
            for engine in (*reversed(middle), first):
                assert gradient is not None
                gradient = engine.backward(key, gradient)
        losses.append(total / TRAIN.num_microbatches)
        for engine in (first, *middle, last):
            engine.apply(engine.export_gradient(), 1.0, step)
    held_out = [RandomTokens().validation(index) for index in range(TRAIN.validation_microbatches)]
    validation = [last.evaluate(forward(s, (9, 0), keep=False), np.ascontiguousarray(s[:, 1:])) for s in held_out]
    return [*losses, sum(validation) / len(validation)]


UNLIKE_BOUNDARIES = CodecConfig(
    name="dense", overrides=[CodecOverride("boundary-1", name="quantized", forward="int4", backward="int8")]
)


TRANSFORM = CodecConfig(name="transform", ratio=16)
ROTATED = CodecConfig(name="transform", ratio=5, rotate=True, predicted_ids=40)


@pytest.mark.slow
@pytest.mark.parametrize(
    "codec",
    [
        DENSE,
        CodecConfig("quantized"),
        CodecConfig("quantized", forward="int4", backward="int4"),
        TRANSFORM,
        ROTATED,
        UNLIKE_BOUNDARIES,
    ],
    ids=str,
)
def test_the_reference_equals_stages_that_use_the_same_codec(codec: CodecConfig) -> None:
    steps = reference_steps(codec)
    expected = [step.loss for step in steps[:-1]] + [steps[-1].validation_loss]
    assert stage_losses(codec) == pytest.approx(expected, rel=1e-5)


@pytest.mark.slow
def test_a_stage_that_misses_what_the_others_have_learned_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """This is what a state of another version would do."""
    expected = [step.loss for step in reference_steps(TRANSFORM)[:-1]]
    monkeypatch.setattr(StageCodecs, "take", _take_unless_last)
    assert stage_losses(TRANSFORM)[:-1] != pytest.approx(expected, rel=1e-3)


def _take_unless_last(
    codecs: StageCodecs, name: str, *arguments: object, take: Callable[..., None] = StageCodecs.take, **options: object
) -> None:
    if name != "codec.before.3.forward":
        take(codecs, name, *arguments, **options)


@pytest.mark.slow
def test_only_dense_tensors_make_the_loss_independent_of_the_number_of_stages() -> None:
    alone, dense, quantized = (
        steps[-1].validation_loss
        for steps in (
            reference_steps(DENSE, 1),
            reference_steps(DENSE),
            reference_steps(CodecConfig("quantized", forward="int4")),
        )
    )
    assert dense == alone
    assert quantized != pytest.approx(alone, rel=1e-5) and quantized == pytest.approx(alone, rel=0.05)
