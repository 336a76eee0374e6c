"""What a shard's process imports before it can compute."""

from __future__ import annotations

import subprocess
import sys

import pytest

BUILD = """
import sys
from sharding.config import ModelConfig, OptimizerConfig
from sharding.engine.engine import EngineSpec, StageEngine
from sharding.plan.partition import partition
model = ModelConfig(vocab_size=9, hidden_size=8, num_layers=2, num_heads=2, num_kv_heads=1, intermediate_size=8)
StageEngine(EngineSpec(model, partition(model, 2)[0], OptimizerConfig(), 0, 1))
print("torch._dynamo" in sys.modules)
"""


@pytest.mark.slow
def test_a_shard_that_does_not_compile_starts_without_torchs_compiler() -> None:
    """Importing it takes a third of the time until a participant is back after a failure."""
    done = subprocess.run([sys.executable, "-c", BUILD], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == "False"
