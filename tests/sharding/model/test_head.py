"""The loss in chunks equals torch's cross entropy, and never has all logits."""

from __future__ import annotations

import pytest
import torch

from sharding.config import ModelConfig
from sharding.generic.capped_head import CappedHead
from sharding.model.head import Head
from sharding.model.loss import mean_cross_entropy
from sharding.parallel.group import ALONE
from sharding.plan import loss_chunks
from sharding.plan.loss_chunks import chunk_tokens


def head_and_microbatch(dtype=torch.float32):
    """There are 46 tokens. Some labels do not count, among them all of the first chunk."""
    torch.manual_seed(0)
    head = Head(ModelConfig(vocab_size=301, hidden_size=16), ALONE).to(dtype)
    torch.nn.init.normal_(head.weight, std=0.1)
    labels = torch.randint(301, (2, 23))
    labels[0, :6], labels[1, 7] = ~labels[0, :6], ~0
    return head, (8 * torch.randn(2, 23, 16)).to(dtype).requires_grad_(), labels


@pytest.mark.parametrize("few", [1, 301 * 23], ids=["12 chunks", "2 chunks"])
@pytest.mark.parametrize(("dtype", "rounding"), [(torch.float32, 1e-5), (torch.bfloat16, 2e-2)])
@pytest.mark.parametrize("frozen", [False, True])
def test_loss_and_gradients_equal_those_of_torch(few, dtype, rounding, frozen, monkeypatch):
    monkeypatch.setattr(loss_chunks, "FEW_LOGITS", few)
    head, x, labels = head_and_microbatch(dtype)
    wanted = [x] if frozen else [x, head.weight]
    head.requires_grad_(not frozen)
    found, expected = head(x, labels), mean_cross_entropy(head(x), labels)
    assert found.dtype is torch.float32 and found.item() == pytest.approx(expected.item(), rel=rounding / 2)
    with torch.no_grad():
        assert head(x, labels) == found
    for ours, theirs in zip(*(torch.autograd.grad(0.3 * loss, wanted) for loss in (found, expected)), strict=True):
        assert ours.dtype is dtype and (ours - theirs).abs().max() <= rounding * theirs.abs().max()


@pytest.mark.parametrize("kind", ["whole", "chunks", "capped"])
def test_a_z_loss_adds_to_the_gradients_of_counted_tokens_and_not_to_the_loss(kind, monkeypatch):
    monkeypatch.setattr(loss_chunks, "FEW_LOGITS", 10**6 if kind == "whole" else 1)
    head, x, labels = head_and_microbatch()
    if kind == "capped":
        weight = head.weight
        head = CappedHead(ModelConfig(vocab_size=301, hidden_size=16), ALONE, 5.0, bias=False)
        head.weight = weight
    without = head(x, labels)
    head.z_loss = 0.1
    found = head(x, labels)
    assert found == without
    logits = head(x)[labels >= 0]
    cross_entropy = torch.nn.functional.cross_entropy(logits, labels[labels >= 0], reduction="sum")
    expected = (cross_entropy + 0.1 * logits.logsumexp(1).square().sum()) / labels.numel()
    for ours, theirs in zip(*(torch.autograd.grad(loss, [x, head.weight]) for loss in (found, expected)), strict=True):
        assert (ours - theirs).abs().max() <= 1e-5 * theirs.abs().max()


def test_a_microbatch_in_which_no_label_counts_adds_nothing(monkeypatch):
    monkeypatch.setattr(loss_chunks, "FEW_LOGITS", 1)
    head, x, labels = head_and_microbatch()
    loss = head(x, torch.full_like(labels, ~5))
    assert loss == 0 and not any(one.any() for one in torch.autograd.grad(loss, [x, head.weight]))


@pytest.mark.parametrize(
    ("tokens", "vocab_size", "hidden_size", "expected"),
    [(1024, 256, 256, 1024), (4096, 128_256, 4096, 512), (32_768, 128_256, 4096, 2048), (145, 49_152, 576, 73)],
)
def test_chunks_are_few_even_and_large_enough_for_fast_products(tokens, vocab_size, hidden_size, expected):
    assert chunk_tokens(tokens, vocab_size, hidden_size) == expected
