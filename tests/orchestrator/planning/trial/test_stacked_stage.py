"""A stack of replicas computes what each of them would compute alone."""

from __future__ import annotations

import pytest
import torch

from orchestrator.planning.trial.stacked_stage import stacked_stage
from sharding.config import ModelConfig
from sharding.model.stage import whole_model

REPLICAS = 3
SHAPE = {"hidden_size": 16, "num_layers": 2, "num_heads": 2, "num_kv_heads": 1, "intermediate_size": 24}


@pytest.mark.parametrize("family", ["llama", "qwen2", "qwen3"])
def test_each_replica_has_its_own_outputs_and_gradients(family):
    torch.manual_seed(0)
    model = ModelConfig(family=family, vocab_size=32, **SHAPE)
    alone = whole_model(model, seed=0)
    stacked = stacked_stage(alone, REPLICAS)
    for stack in stacked.parameters():
        stack.data += 0.1 * torch.randn_like(stack)  # a norm's weight of ones would hide where it is applied
    ids = torch.randint(32, (REPLICAS, 2, 8))
    logits = stacked(ids.flatten(0, 1))
    logits.square().sum().backward()

    for replica, own in enumerate(logits.chunk(REPLICAS)):
        alone.load_state_dict({name: stack[replica] for name, stack in stacked.named_parameters()})
        alone.zero_grad()
        expected = alone(ids[replica])
        expected.square().sum().backward()
        torch.testing.assert_close(own, expected)
        for name, stack in stacked.named_parameters():
            torch.testing.assert_close(stack.grad[replica], alone.get_parameter(name).grad, rtol=1e-4, atol=1e-4)
