"""What a shard's process imports before it can compute."""

from __future__ import annotations

import subprocess
import sys

import pytest

BUILD = """
import sys
from sharding.config import ModelConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.plan.partition import partition
model = ModelConfig(vocab_size=9, hidden_size=8, num_layers=2, num_heads=2, num_kv_heads=1, intermediate_size=8)
for offload in ("none", "cpu"):
    local = LocalConfig(device="cpu", dtype="bf16", offload=offload)
    StageEngine(EngineSpec(model=model, stage=partition(model, 2)[0], optimizer=OptimizerConfig(), local=local))
    print(*(name for name in ("deepspeed", "sympy", "torch._dynamo", "transformers") if name in sys.modules), end=";")
"""


@pytest.mark.slow
def test_a_shard_starts_without_torchs_compiler_and_a_single_rank_without_deepspeed() -> None:
    """Importing either takes a third of the time until a participant is back after a failure."""
    done = subprocess.run([sys.executable, "-c", BUILD], capture_output=True, text=True, check=True)
    plain, offloaded, _ = done.stdout.splitlines()[-1].split(";")
    assert plain == ""
    assert "deepspeed" in offloaded and "torch._dynamo" not in offloaded
