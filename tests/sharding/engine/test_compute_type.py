"""Participants that compute with fp32 and with bf16 hold the same parameters."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from sharding.config import OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.local_config import LocalConfig
from tests.sharding.support.engines import TINY, build_engine, state_bytes, tokens

pytestmark = pytest.mark.usefixtures("one_rank")
X, LABELS = tokens([0, 1, 2]), tokens([1, 2, 3])


@pytest.mark.slow
@pytest.mark.parametrize("zero", [0, 1, 2, 3])
@pytest.mark.parametrize("run_type", ["fp32", "bf16"])
def test_replicas_that_compute_with_other_types_keep_equal_parameters(run_type: str, zero: int) -> None:
    model = replace(TINY, dtype=run_type)

    def engine(compute_type: str) -> StageEngine:
        local = LocalConfig(device="cpu", zero_stage=zero, dtype=compute_type)  # type: ignore[arg-type]
        return build_engine(OptimizerConfig(warmup_steps=0), model=model, local=local)

    replicas = [engine(compute_type) for compute_type in ("model", "fp32", "bf16")]
    for step in range(3):
        assert len({one.parameter_hash() for one in replicas}) == 1
        losses = [one.loss((step, 0), X, LABELS, 1.0).loss for one in replicas]
        assert losses == pytest.approx([losses[0]] * 3, rel=2e-2)
        gradients = [one.export_gradient() for one in replicas]
        assert not np.array_equal(gradients[1], gradients[2]), "they do not compute with the same type"
        for one in replicas:
            one.apply(sum(gradients) / 3, 1.0, step)
    assert state_bytes(replicas[0]) == state_bytes(replicas[1]) == state_bytes(replicas[2])
