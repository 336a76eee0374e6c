"""States and gradients have one order, whatever the layout of the participants that exchange them."""

from __future__ import annotations

import numpy as np
import pytest
from torch import Tensor

from sharding.config import ModelConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.named_state import StateSlice
from tests.sharding.support.engines import build_engine

pytestmark = pytest.mark.usefixtures("one_rank")
MODEL = ModelConfig(hidden_size=32, num_layers=2, num_heads=4, num_kv_heads=2, intermediate_size=48, vocab_size=64)
SGD = OptimizerConfig(name="sgd", momentum=0.9, lr=1e-2, max_grad_norm=0.0)
ADAMW = OptimizerConfig(name="adamw", lr=1e-2, max_grad_norm=0.0)
MUON = OptimizerConfig(name="muon", lr=1e-2, max_grad_norm=0.0)
DATA = [np.random.default_rng(0).integers(0, 64, (2, 9)).astype(np.int32) for _ in range(6)]


def gradient(engine: StageEngine, step: int) -> np.ndarray:
    """Return the flat gradient of one sample."""
    sample = DATA[step]
    engine.loss((step, 0), sample[:, :-1], np.ascontiguousarray(sample[:, 1:]), 1.0)
    return engine.export_gradient()


def state_of(engine: StageEngine) -> list[tuple[StateSlice, Tensor]]:
    """Return a copy of the state."""
    return [(one, values.clone()) for one, values in engine.named_state()]


def flat(engine: StageEngine) -> np.ndarray:
    """Return all values of the state, one tensor after the other."""
    return np.concatenate([values.numpy().reshape(-1) for _, values in engine.named_state()])


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
@pytest.mark.parametrize("config", [SGD, ADAMW, MUON], ids=["sgd", "adamw", "muon"])
def test_replicas_of_all_zero_stages_take_one_state_and_keep_equal_bits(config: OptimizerConfig, dtype: str) -> None:
    model = ModelConfig(**{**vars(MODEL), "dtype": dtype})
    replicas = [build_engine(config, zero=zero, model=model, seed=zero) for zero in range(4)]
    donor = replicas[1]
    for step in range(2):
        donor.apply(gradient(donor, step), 1.0, step)
    state, expected = state_of(donor), flat(donor)
    for replica in replicas:
        replica.load_named_state(state)
        assert np.array_equal(flat(replica), expected)
    for step in range(2, 5):
        average = gradient(replicas[step - 2], step)
        for replica in replicas:
            replica.apply(average, 0.5, step)
        assert len({replica.parameter_hash() for replica in replicas}) == 1, f"other parameters after step {step}"
        assert len({flat(replica).tobytes() for replica in replicas}) == 1, f"other moments after step {step}"


@pytest.mark.slow
@pytest.mark.parametrize("zero", [0, 2, 3])
def test_the_gradient_has_the_parameters_in_the_order_of_the_model(zero: int) -> None:
    engine = build_engine(SGD, zero=zero, model=MODEL)
    flat, at = gradient(engine, 0), 0
    whole = build_engine(SGD, zero=0, model=MODEL)
    expected = gradient(whole, 0)
    for name, shape in engine.inventory().items():
        size = int(np.prod(shape))
        assert np.allclose(flat[at : at + size], expected[at : at + size], atol=1e-7), name
        at += size
    assert at == len(flat) == engine.parameters_count


def test_the_state_has_each_parameter_with_its_moments_and_the_step_count() -> None:
    engine = build_engine(OptimizerConfig(name="adamw", lr=0.0))
    for step in range(3):
        engine.apply(np.full(128, 1.0, np.float32), 1.0, step)
    state, at = flat(engine), 0
    for name in engine.inventory():
        values = dict(engine.full_parameters())[name]
        size = values.numel()
        assert np.array_equal(state[at : at + size], values.numpy().reshape(-1))
        # exp_avg of ones after 3 steps: 1 - 0.9^3; exp_avg_sq: 1 - 0.95^3
        assert np.allclose(state[at + size : at + 2 * size], 0.271) and np.allclose(state[at + 2 * size], 0.142625)
        assert state[at + 3 * size] == 3.0
        at += 3 * size + 1
    assert at == len(state)


def test_loading_a_state_discards_the_current_step() -> None:
    engine = build_engine(OptimizerConfig(name="sgd"))
    saved = state_of(engine)
    x = np.array([[0, 1, 2]], np.int32)
    engine.loss((0, 0), x, x, 1.0)
    assert engine.counted and engine.export_gradient().any()
    engine.load_named_state(saved)
    assert engine.counted == frozenset() and not engine.export_gradient().any()
