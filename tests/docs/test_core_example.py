"""The example of the whole idea trains Tessera's own model as the reference does, also through a replica's death."""

from __future__ import annotations

import ast
import re
import runpy
from types import SimpleNamespace

import pytest
import torch

from orchestrator.run.reference.training import run_reference
from sharding.config import ModelConfig, OptimizerConfig
from sharding.model.stage import build_stage
from sharding.plan.partition import partition
from sharding.train_config import TrainConfig
from tests.docs.pages import ROOT

EXAMPLE = ROOT / "examples" / "core.py"
MODEL = ModelConfig(vocab_size=50, hidden_size=16, num_layers=3, num_heads=2, num_kv_heads=2, intermediate_size=32)
TRAIN = TrainConfig(steps=8, num_microbatches=4, microbatch_size=2, seq_len=8, validate_every=0)


@pytest.mark.slow
@pytest.mark.parametrize("death_at", [None, 0, 3])
def test_its_losses_are_those_of_the_reference(death_at):
    steps = (torch.randint(50, (8, 4, 2, 1), generator=torch.Generator().manual_seed(0)) + torch.arange(9)) % 50
    tokens = SimpleNamespace(
        microbatch=lambda step, index: steps[step, index].int().numpy(),
        validation=lambda index: steps[0, 0].int().numpy(),
    )
    optimizer = OptimizerConfig(lr=0.01, weight_decay=0.0, schedule="constant", warmup_steps=0)
    reference = []
    run_reference(MODEL, optimizer, TRAIN, tokens, reference.append, threads=1)
    stages = [build_stage(MODEL, spec, TRAIN.seed) for spec in partition(MODEL, 3)]

    losses = runpy.run_path(str(EXAMPLE))["train"](stages, steps, lr=0.01, death_at=death_at)

    assert losses == pytest.approx([step.loss for step in reference[:-1]], rel=1e-5)
    assert losses[-1] < losses[0] - 0.2


def test_it_imports_only_torch_and_names_modules_that_exist():
    text = EXAMPLE.read_text()
    nodes = list(ast.walk(ast.parse(text)))
    imported = {name.name for node in nodes if isinstance(node, ast.Import) for name in node.names}
    imported |= {node.module for node in nodes if isinstance(node, ast.ImportFrom)}
    assert imported == {"copy", "torch"}
    named = re.findall(r"(?:actors|sharding)/[\w/]*(?:\.py)?", text)
    assert named and [path for path in named if not (ROOT / path).exists()] == []
