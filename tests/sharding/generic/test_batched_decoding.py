"""Sequences that share a pass get what each gets with a pass and a cache of its own."""

from __future__ import annotations

import pytest
import torch

from sharding.generation import generic_layers
from sharding.generation.generic_layers import BatchedModuleLayers, ModuleLayers, ModuleWeights
from sharding.generation.layers import Span
from sharding.model.initial_values import InitialValues
from sharding.parallel.group import ALONE
from sharding.plan.partition import partition
from tests.effort import by_effort
from tests.sharding.generic.models import model_of, write_model

SHARING = "llama mistral mistral3 mixtral qwen3_moe gemma2 gemma3 gemma4 gpt_oss phi3 olmo3 smollm3 granite glm4_moe"
BATCHES = [
    {0: (0, 9), 1: (0, 2), 2: (0, 2)},
    {0: (9, 1), 1: (2, 1), 2: (2, 1), 3: (0, 1)},
    {1: (3, 3), 0: (10, 3), 3: (1, 1)},
    {0: (11, 1), 4: (5, 1), 1: (6, 1)},
    {2: (0, 4), 4: (6, 4)},
]
"""The first position and the number of tokens, by slot. Slot 0 takes drafts back, and slot 4 begins as its copy."""


def outputs(layers, stages):
    generator = torch.Generator().manual_seed(0)
    for number, batch in enumerate(BATCHES):
        spans = []
        for slot, (first, tokens) in batch.items():
            row = spans[-1].rows.stop if spans else 0
            spans.append(Span(slot, slice(row, row + tokens), first, [0] * (first + tokens)))
        ids = torch.randint(3, 200, (spans[-1].rows.stop,), generator=generator)
        x = None
        for one, weights in zip(layers, stages, strict=True):
            if number == 3:
                one.free(2)
                one.copy(0, 4, 5)
            x = one.forward(weights, spans, ids, x)
        yield x


@pytest.mark.parametrize(
    "family", by_effort(quick=["gemma4"], usual=["gemma4"], long=[*SHARING.split(), "deepseek_v3"])
)
def test_padded_sequences_with_drafts_and_copies_have_their_own_outputs(family, monkeypatch):
    model = model_of(write_model(family))
    assert model.generic.shares_passes
    specs = partition(model, 2)
    stages = [ModuleWeights(model, spec, ALONE, "cpu") for spec in specs]
    values = InitialValues(model, 0)
    for weights in stages:
        for name, held in weights.slices.items():
            weights.load(name, values(name, held.shape))
    with torch.inference_mode():
        expected = torch.cat([*outputs([ModuleLayers() for _ in specs], stages)])
        for padded_tokens in (generic_layers.PADDED_TOKENS, 24):
            monkeypatch.setattr(generic_layers, "PADDED_TOKENS", padded_tokens)
            found = torch.cat([*outputs([BatchedModuleLayers(spec.layers) for spec in specs], stages)])
            assert (found - expected).abs().max() < 1e-5 * expected.abs().max()
