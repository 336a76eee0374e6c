"""An engine that has trained returns to the state with which it was built."""

from __future__ import annotations

from dataclasses import replace

import pytest

from sharding.config import AveragingConfig, CodecConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.plan.partition import partition
from tests.sharding.support.engines import TINY, state_bytes

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
MODEL = replace(TINY, num_layers=2)


@pytest.mark.parametrize(
    "settings",
    [
        {"optimizer": OptimizerConfig(ema=0.9)},
        {"optimizer": OptimizerConfig(name="muon")},
        {"model": replace(MODEL, dtype="bf16")},
        {"model": replace(MODEL, hidden_size=64), "codec": CodecConfig("transform", ratio=4)},
        {"averaging": AveragingConfig(interval=4), "optimizer": OptimizerConfig(ema=0.9)},
    ],
    ids=["ema", "muon", "bf16", "codec", "local steps"],
)
def test_every_tensor_has_its_first_bits_again(settings):
    settings = {"model": MODEL, "optimizer": OptimizerConfig(), **settings}
    stage = partition(settings["model"], 2)[0]
    engine = StageEngine(EngineSpec(stage=stage, local=LocalConfig(device="cpu"), **settings))
    built = state_bytes(engine)
    engine.load_named_state([(tensor, values + 1) for tensor, values in engine.named_state()])
    assert state_bytes(engine) != built
    engine.load_initial_state()
    assert [name for name, values in state_bytes(engine).items() if values != built[name]] == []
