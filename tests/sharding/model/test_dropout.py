"""The masks of LoRA's dropout."""

from __future__ import annotations

from functools import partial

import pytest
import torch

from sharding.config import ModelConfig
from sharding.model.dropout import AdapterDropout
from sharding.model.stage import whole_model
from sharding.parallel.layers import SlicedLinear
from sharding.parallel.slices import ParameterSlice
from sharding.plan.pairs import PassId

FIRST = PassId(0, 0)


def mask(id=FIRST, seed=0, rows=range(4), tokens=256, inputs=range(64)):
    """Return what an adapter with these of 64 inputs gets of ones."""
    layer = SlicedLinear(ParameterSlice((1, 64), (0, inputs.start), (1, len(inputs))))
    layer.add_adapter(len(inputs), 1.0)
    layer.lora_A.weight.data = torch.eye(len(inputs))
    forward = partial(layer.lora_A, torch.ones(len(rows), tokens, len(inputs)))
    return AdapterDropout(layer, 0.2, seed).run(forward, id, rows, tokens).detach()


def test_values_are_dropped_at_the_rate_and_independently():
    found = mask()
    assert found.unique().tolist() == [0, 1.25] and float(found.mean()) == pytest.approx(1, abs=0.01)
    assert (torch.corrcoef(found.flatten(0, 1).T) - torch.eye(64)).abs().max() < 0.15
    for other in (mask(PassId(1, 0)), mask(PassId(0, 1)), mask(seed=1)):
        assert float((found * other).mean()) == pytest.approx(1, abs=0.02)
    assert mask(None).unique().tolist() == [1]


def test_a_mask_does_not_depend_on_how_a_microbatch_is_divided_or_trimmed():
    assert torch.equal(mask(rows=range(2, 4), tokens=9, inputs=range(40, 64)), mask()[2:, :9, 40:])


def test_blocks_that_run_again_after_another_microbatch_meet_their_own_mask():
    def gradient(checkpointing):
        model = whole_model(ModelConfig(vocab_size=16, hidden_size=16, num_layers=2, lora_rank=2), 0)
        model.activation_checkpointing, ids = checkpointing, torch.arange(12).view(2, 6)
        dropout = AdapterDropout(model, 0.5, 0)
        first, _ = (dropout.run(partial(model, ids), PassId(0, index), range(2), 6) for index in (0, 1))
        return torch.autograd.grad(first.square().sum(), model.get_parameter("layers.0.attention.v.lora_B.weight"))[0]

    assert torch.equal(gradient(True), gradient(False))
