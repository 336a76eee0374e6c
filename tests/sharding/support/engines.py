"""Engines of one rank in the test process."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

from sharding.codecs.base import Array
from sharding.config import ModelConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.plan.partition import StageSpec, whole_stage
from sharding.train_config import TrainConfig

TINY = ModelConfig(vocab_size=4, hidden_size=4, num_layers=1, num_heads=2, num_kv_heads=1, intermediate_size=3)
"""A model of 128 parameters: 16 in the embedding, 92 in the block, 20 in norm and head."""


@pytest.fixture(scope="module")
def one_rank() -> Iterator[None]:
    """Set the environment variables that DeepSpeed needs while a module's tests run.

    The process group is created once and stays; it does not need the variables afterwards.
    """
    before = dict(os.environ)
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1")
    yield
    os.environ.clear()
    os.environ.update(before)


def build_engine(
    optimizer: OptimizerConfig,
    *,
    zero: int = 1,
    model: ModelConfig = TINY,
    stage: StageSpec | None = None,
    seed: int = 0,
    total_steps: int = 20,
    local: LocalConfig | None = None,
) -> StageEngine:
    """Return an engine of the whole model, or of one stage of it."""
    return StageEngine(
        EngineSpec(
            model=model,
            stage=stage or whole_stage(model),
            optimizer=optimizer,
            train=TrainConfig(seed=seed, steps=total_steps, num_microbatches=1),
            local=local or LocalConfig(zero_stage=zero, device="cpu"),
        )
    )


def parameters(engine: StageEngine) -> dict[str, Array]:
    """Return copies of an engine's parameters, in fp32."""
    return {name: value.numpy().copy() for name, value in engine.full_parameters()}


def state_bytes(engine: StageEngine) -> dict[str, bytes]:
    """Return the bytes of every tensor of an engine's state."""
    return {one.name: values.numpy().tobytes() for one, values in engine.named_state()}


def tokens(*rows: list[int]) -> Any:
    """Return token ids [B, T]."""
    return np.array(rows, np.int32)
