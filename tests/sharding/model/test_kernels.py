"""The backward passes of norm and rotation equal what autograd makes of the plain formulas."""

from __future__ import annotations

import pytest
import torch

from sharding.model.kernels import rms_norm, rotated
from sharding.model.rotary import rotary_tables


@pytest.mark.parametrize(("dtype", "rounding"), [(torch.float32, 1e-6), (torch.bfloat16, 1e-2)])
@pytest.mark.parametrize("trained", ["x", "weight", "x weight"])
def test_values_and_gradients_equal_those_of_the_formulas(dtype, rounding, trained, monkeypatch):
    torch.manual_seed(0)
    given = {"x": 3 + torch.randn(2, 5, 3, 8).transpose(1, 2), "weight": torch.randn(8)}
    given = {name: one.to(dtype).requires_grad_(name in trained) for name, one in given.items()}
    g, tables = 1 + torch.randn(2, 3, 5, 8), rotary_tables(5, 8, 100.0, torch.device("cpu"))

    def computed():
        y = rotated(rms_norm(given["x"], given["weight"], 0.1), *tables)
        return y, *torch.autograd.grad((y * g).sum(), [given[name] for name in trained.split()])

    found = computed()
    monkeypatch.setattr(torch.compiler, "is_compiling", lambda: True)
    for ours, plain in zip(found, computed(), strict=True):
        assert ours.dtype is dtype and (ours - plain).abs().max() <= rounding * plain.abs().max()
