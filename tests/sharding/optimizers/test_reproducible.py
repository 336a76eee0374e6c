"""Updates have the same bits with all instruction sets, chunk sizes and shapes, and are those of torch's optimizers."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import Any

import numpy as np
import pytest
import torch

from sharding.config import OptimizerConfig
from sharding.optimizers import reproducible
from sharding.optimizers.builder import build_optimizer
from tests.effort import by_effort
from tests.sharding.support.updates import CONFIGS, digest, digests, gradients, parameters

TORCH = {
    "adamw": lambda groups, c: torch.optim.AdamW(groups, lr=c.lr, betas=(c.beta1, c.beta2), eps=c.eps),
    "sgd": lambda groups, c: torch.optim.SGD(groups, lr=c.lr, momentum=c.momentum),
}


@pytest.mark.slow
@pytest.mark.parametrize("config", CONFIGS.values(), ids=CONFIGS)
def test_parameters_are_those_of_torch_within_rounding(config: OptimizerConfig) -> None:
    mine, theirs = parameters(), parameters()
    optimizer = build_optimizer(mine.items(), config)
    groups: list[dict[str, Any]] = [
        {"params": [one], "weight_decay": config.weight_decay if one.ndim > 1 else 0.0} for one in theirs.values()
    ]
    expected = TORCH[config.name](groups, config)
    for step in range(20):
        for name, gradient in gradients(step).items():
            mine[name].grad, theirs[name].grad = gradient.clone(), gradient.clone()
        optimizer.step()
        expected.step()
    for name, parameter in mine.items():
        assert torch.allclose(parameter, theirs[name], rtol=2e-6, atol=2e-6), name
        assert not torch.equal(parameter, parameters()[name])


@pytest.mark.parametrize("threads", [1, 3])
def test_adamw_rounds_each_operation_of_its_formula_once(threads: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reproducible, "PER_THREAD", 1000)
    p, g, m, v = torch.from_numpy(np.random.default_rng(0).random((4, 4099)).astype(np.float32))
    beta1, beta2, rate, scale, eps, kept = factors = 0.9, 0.95, 0.01, 1.3, 1e-8, 0.999
    clipped = g * 0.7
    mean, square = m * beta1 + clipped * (1 - beta1), v * beta2 + clipped * clipped * (1 - beta2)
    expected = p * kept - mean / (square.double().sqrt().float() * scale + eps) * rate
    reproducible.update_elements(reproducible.AdamW(), factors, p, g, [m, v], 0.7, threads)
    assert all(map(torch.equal, (p, m, v, g * 0.7), (expected, mean, square, clipped), strict=True))


@pytest.mark.slow
def test_bits_do_not_depend_on_the_chunk_size_and_the_shape(monkeypatch: pytest.MonkeyPatch) -> None:
    """DeepSpeed updates flattened groups and their partitions instead of the model's parameters."""
    expected = {name: digest(config) for name, config in CONFIGS.items()}
    monkeypatch.setitem(reproducible.CHUNK, "cpu", 997)
    assert {name: digest(config) for name, config in CONFIGS.items()} == expected
    assert {name: digest(config, flat=True) for name, config in CONFIGS.items()} == expected


@pytest.mark.slow
def test_bits_do_not_depend_on_the_instruction_set() -> None:
    """torch has other kernels for each."""
    found = {digests()}  # with the best one that the processor has
    for instructions in by_effort(quick=["default"], usual=["default"], long=["default", "avx2"]):
        command = [sys.executable, "-m", "tests.sharding.support.updates"]
        given = {**os.environ, "ATEN_CPU_CAPABILITY": instructions}
        given["MKL_CBWR"] = "COMPATIBLE" if instructions == "default" else "AUTO"
        found.add(subprocess.run(command, env=given, capture_output=True, text=True, check=True).stdout)
    assert len(found) == 1 and len(found.pop().splitlines()) == len(CONFIGS) + 2
