"""The divergence from the base model, and its gradient, are those of torch."""

from __future__ import annotations

import pytest
import torch
from torch.nn.functional import kl_div

from sharding.model.divergence import mean_divergence
from sharding.parallel.group import TensorParallelGroup


@pytest.mark.parametrize("is_symmetric", [False, True])
@pytest.mark.parametrize("chunk_tokens", [1, 12, 1000])
def test_only_the_tokens_that_count_have_a_divergence_and_a_gradient(chunk_tokens, is_symmetric):
    torch.manual_seed(0)
    head = torch.nn.Linear(8, 11, bias=False).requires_grad_(False)
    base, tuned = torch.randn(2, 5, 8), torch.randn(2, 5, 8, requires_grad=True)
    counts = torch.tensor([[0, 0, 1, 1, 1], [0, 1, 1, 0, 0]], dtype=torch.bool)
    each = kl_div(head(tuned).log_softmax(2), head(base).softmax(2), reduction="none").sum(2)
    if is_symmetric:
        each = each + kl_div(head(base).log_softmax(2), head(tuned).softmax(2), reduction="none").sum(2)
    expected = (each * counts).mean()
    found = mean_divergence(head, base, tuned, counts, TensorParallelGroup(), chunk_tokens, is_symmetric=is_symmetric)
    torch.testing.assert_close(found, expected)
    torch.testing.assert_close(torch.autograd.grad(found, tuned), torch.autograd.grad(expected, tuned))
