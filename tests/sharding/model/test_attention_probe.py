"""The largest attention logit is that of the whole matrix of logits, and measuring it changes nothing."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest
import torch

from sharding.config import ModelConfig
from sharding.model import attention_probe
from sharding.model.attention_probe import AttentionProbe, largest_logit
from sharding.model.stage import whole_model


@pytest.mark.parametrize("tokens", [1, 2, 13])
@pytest.mark.parametrize("chunk", [1, 500, 10**6])
def test_chunks_find_the_largest_logit_that_a_query_sees(tokens, chunk, monkeypatch):
    monkeypatch.setattr(attention_probe, "CHUNK_LOGITS", chunk)
    generator = torch.Generator().manual_seed(0)
    q = torch.randn(2, 6, tokens, 4, generator=generator)
    k = torch.randn(2, 2, tokens, 4, generator=generator)
    if tokens > 1:  # the largest product by far is hidden from its query
        q[0, 0, -2] = k[0, 0, -1] = 100.0
    logits = q @ k.repeat_interleave(3, 1).mT / 2
    expected = logits[..., torch.ones(tokens, tokens, dtype=torch.bool).tril()].max()
    assert largest_logit(q, k).item() == pytest.approx(expected.item())


def test_the_first_pass_in_each_span_of_steps_is_measured():
    probe = AttentionProbe(4)
    measured = [step for step in (1, 1, 2, 3, 4, 4, 7, 9, 2) if probe.for_pass(step)]
    assert measured == [1, 4, 9, 2]  # the last one follows a rollback
    assert AttentionProbe(0).for_pass(0) is None


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_a_logit_that_is_not_finite_is_not_reported(value):
    probe = AttentionProbe(1)
    probe.add(torch.full((1, 1, 2, 2), value), torch.ones(1, 1, 2, 2), ())
    assert probe.take() == 0


def test_a_measured_pass_has_the_same_bits():
    model = whole_model(ModelConfig(vocab_size=8, hidden_size=16, num_layers=1, mask_documents=True, separator_id=0), 0)
    ids = np.array([[3, 1, 0, 2, 5, 0, 4]])
    context = model.context_of(ids[:, 1:])
    probe = AttentionProbe(1)
    x = torch.from_numpy(ids[:, :-1])
    assert torch.equal(model(x, context=replace(context, probe=probe)), model(x, context=context))
    assert probe.take() > 0
    assert probe.take() == 0
