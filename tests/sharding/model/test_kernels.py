"""Norm, rotation and attention equal what autograd makes of the plain formulas."""

from __future__ import annotations

from functools import partial

import pytest
import torch

from sharding.model.kernels import causal_attention, rms_norm, rotated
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


@pytest.mark.parametrize(("dtype", "rounding"), [(torch.float32, 2e-6), (torch.bfloat16, 2e-2)])
@pytest.mark.parametrize(("tokens", "kv_heads"), [(128, 4), (193, 2)])
def test_attention_in_blocks_equals_that_of_the_whole_sequence(dtype, rounding, tokens, kv_heads):
    torch.manual_seed(0)
    given = [torch.randn(2, tokens, heads, 8).transpose(1, 2).to(dtype) for heads in (4, kv_heads, kv_heads)]
    g = torch.randn(2, 4, tokens, 8)

    def computed(attention, inputs):
        y = attention(*(one.requires_grad_() for one in inputs))
        return y, *torch.autograd.grad((y * g).sum(), inputs)

    whole = partial(torch.nn.functional.scaled_dot_product_attention, is_causal=True, enable_gqa=True)
    exact = computed(whole, [one.double() for one in given])
    for ours, plain in zip(computed(causal_attention, given), exact, strict=True):
        assert ours.dtype is dtype and (ours - plain).abs().max() <= rounding * plain.abs().max()
