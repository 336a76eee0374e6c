"""Codecs with few bits when a stage has two replicas, and when one of them is replaced."""

from __future__ import annotations

import numpy as np
import pytest

from sharding.config import CodecConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.plan.partition import partition
from sharding.train_config import TrainConfig
from tests.sharding.codecs.test_reference import MODEL, SGD, TRANSFORM, RandomTokens

pytestmark = pytest.mark.usefixtures("one_rank")
STEPS, MICROBATCHES, REPLACED_AT = 6, 4, 3


def train(codec: CodecConfig, replicas: int) -> tuple[list[float], np.ndarray]:
    """Return the losses of all microbatches, and the bytes with the codes of their messages."""
    specs = [
        EngineSpec(
            model=MODEL,
            stage=stage,
            optimizer=SGD,
            train=TrainConfig(seed=0, steps=STEPS, num_microbatches=1),
            codec=codec,
        )
        for stage in partition(MODEL, 2)
    ]
    stages = [[StageEngine(spec) for _ in range(replicas)] for spec in specs]
    losses, codes = [], []
    for step in range(STEPS):
        for index in range(MICROBATCHES):
            first, last = stages[0][index % replicas], stages[1][index // 2 % replicas]
            sample, key = RandomTokens().microbatch(step, index), (step, index)
            labels = np.ascontiguousarray(sample[:, 1:])
            sent = first.forward(key, (sample[:, :-1].astype(np.uint8),), True, labels)
            result = last.loss(key, sent, labels, 1 / MICROBATCHES)
            first.backward(key, result.gradient)
            losses.append(result.loss)
            codes += [array.flatten() for array in (*sent, *result.gradient) if array.dtype == np.uint8]
        for spec, engines in zip(specs, stages, strict=True):
            total = sum(engine.export_gradient() for engine in engines)
            for engine in engines:
                engine.apply(total.copy(), 1.0, step)
            if step == REPLACED_AT and replicas > 1:
                engines[1] = StageEngine(spec)
                engines[1].load_named_state(engines[0].named_state())
    return losses, np.concatenate(codes)


@pytest.mark.slow
@pytest.mark.parametrize(
    "codec", [CodecConfig("quantized", forward="int4", backward="int4"), TRANSFORM], ids=["int4", "transform"]
)
def test_two_replicas_and_a_newcomer_send_the_codes_of_a_single_one(codec: CodecConfig) -> None:
    (losses, codes), (expected_losses, expected_codes) = train(codec, 2), train(codec, 1)
    assert losses == pytest.approx(expected_losses, rel=1e-4)
    assert np.mean(codes != expected_codes) < 1e-5
