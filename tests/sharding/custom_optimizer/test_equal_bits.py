"""Ordinary torch optimizers with equal bits on all machines."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from functools import partial

import numpy as np
import pytest
import torch

from sharding.custom_optimizer.equal_bits import EqualBits, InexactError, give_equal_bits

OPTIMIZERS = {
    "AdamW": partial(torch.optim.AdamW, foreach=True),
    "Adam": partial(torch.optim.Adam, weight_decay=0.1, amsgrad=True),
    "RMSprop": partial(torch.optim.RMSprop, momentum=0.5, centered=True),
    "SGD": partial(torch.optim.SGD, momentum=0.9, nesterov=True),
    "Adagrad": torch.optim.Adagrad,
    "Adadelta": torch.optim.Adadelta,
    "Adamax": torch.optim.Adamax,
    "NAdam": torch.optim.NAdam,
    "RAdam": torch.optim.RAdam,
    "Adafactor": torch.optim.Adafactor,
}


def trained(name, *, equal_bits):
    rng = np.random.default_rng(0)
    weight, *gradients = torch.from_numpy(rng.normal(size=(8, 37, 53)).astype(np.float32))
    parameter = torch.nn.Parameter(weight.clone())
    optimizer = OPTIMIZERS[name]([parameter], lr=0.01)
    if equal_bits:
        give_equal_bits(optimizer)
    for gradient in gradients:
        parameter.grad = gradient
        optimizer.step()
    return parameter.detach()


@pytest.mark.slow
def test_torchs_optimizers_take_their_usual_steps_with_the_same_bits_on_a_processor_without_fused_operations():
    program = f"import json; from {__name__} import *; print(json.dumps([[trained(name, equal_bits=exact).tolist() "
    program += "for name in OPTIMIZERS] for exact in (True, False)]))"
    plain = os.environ | {"ATEN_CPU_CAPABILITY": "default"}
    exact, usual = json.loads(subprocess.check_output([sys.executable, "-c", program], env=plain))
    for name, there, expected in zip(OPTIMIZERS, exact, usual, strict=True):
        here = trained(name, equal_bits=True)
        assert here.tolist() == there, name
        assert torch.allclose(here, torch.tensor(expected), rtol=0, atol=2e-6), name
    if torch.backends.cpu.get_cpu_capability().startswith("AVX"):
        assert [trained(name, equal_bits=False).tolist() for name in OPTIMIZERS] != usual, "torch's own bits differ"


@pytest.mark.parametrize(
    "compute",
    [
        lambda x: x.sum(),
        lambda x: x.sum(-1, keepdim=True),
        lambda x: x.view(2, 3, 5).mean((0, 2)),
        lambda x: x.norm(dim=0),
        lambda x: x.norm(p=1),
        lambda x: x @ x.T,
        lambda x: (1 - x.abs().rsqrt()) / 3,
        lambda x: x.abs() ** -0.5 + x**2,
        lambda x: 0.9 ** x[0, 0],
        lambda x: torch.sub(x, x.T.T, alpha=0.3, out=torch.empty(0)),
        lambda x: (x > 0).sum() / 7,
    ],
)
def test_replaced_operations_compute_what_torch_does(compute):
    x = torch.randn(6, 5, generator=torch.Generator().manual_seed(0))
    with EqualBits():
        found = compute(x)
    torch.testing.assert_close(found, compute(x))


@pytest.mark.parametrize(
    ("compute", "operation"),
    [
        (torch.exp, "exp"),
        (torch.randn_like, "randn_like"),
        (torch.linalg.eigh, "linalg_eigh"),
        (lambda x: x**0.3, "pow"),
    ],
)
def test_other_operations_are_refused_by_name(compute, operation):
    with pytest.raises(InexactError) as raised, EqualBits():
        compute(torch.eye(3))
    assert raised.value.operation == operation
