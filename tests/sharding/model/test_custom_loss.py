"""A custom loss gets what it asks for of the counted tokens, however the head divides them."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

from sharding.columns import loss_arguments
from sharding.config import ModelConfig
from sharding.generic.capped_head import CappedHead
from sharding.model.custom_loss import MicrobatchLoss
from sharding.model.head import Head
from sharding.parallel.group import ALONE
from sharding.parts import PartError, known_names
from sharding.plan import loss_chunks
from tests.sharding.support.custom_loss_worker import errors, of_rows, tried, whole_weight
from tests.sharding.support.ranks import run_ranks

MODEL = ModelConfig(vocab_size=301, hidden_size=16)


@pytest.mark.parametrize("few", [1, 10**6], ids=["chunks", "whole"])
def test_loss_and_gradients_equal_those_of_torch(few, monkeypatch):
    monkeypatch.setattr(loss_chunks, "FEW_LOGITS", few)
    assert max(errors(Head(MODEL, ALONE), whole_weight())) < 1e-5
    capped = CappedHead(MODEL, ALONE, 5.0, bias=False)
    assert max(errors(capped, whole_weight(), after=lambda logits: 5 * torch.tanh(logits / 5))) < 1e-5


@pytest.mark.slow
@pytest.mark.connected
def test_so_do_those_of_unequal_tensor_parallel_ranks(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    for rank in run_ranks("tests.sharding.support.custom_loss_worker", 2, [str(tmp_path / "store")]):
        assert max(rank["errors"]) < 1e-5


def by_rows(logprobs, row_lengths):
    return -torch.stack([row.mean() for row in logprobs.split(row_lengths.tolist())]).mean()


def test_log_probabilities_of_a_long_row_need_no_more_logits_than_a_chunk(monkeypatch):
    monkeypatch.setattr(loss_chunks, "FEW_LOGITS", 1)
    head = Head(MODEL, ALONE)
    head.weight.data = whole_weight().detach()
    sizes = []
    product = head.product
    monkeypatch.setattr(head, "product", lambda x: sizes.append(len(x)) or product(x))
    labels = np.arange(160, dtype=np.int32)[None]
    objective = MicrobatchLoss(tried(by_rows), labels, None, "cpu")
    head(torch.randn(1, 160, 16, requires_grad=True), torch.from_numpy(labels).long(), objective).backward()
    assert max(sizes) == 10


def test_a_microbatch_in_which_nothing_counts_gives_zeros():
    labels = np.full((2, 5), -1, np.int32)
    for head in (Head(MODEL, ALONE), CappedHead(MODEL, ALONE, 5.0, bias=False)):
        head.weight.data = whole_weight().detach()
        objective = MicrobatchLoss(tried(by_rows), labels, None, "cpu")
        loss = head(torch.randn(2, 5, 16), torch.from_numpy(labels).long(), objective)
        assert loss == 0 and not torch.autograd.grad(loss, head.weight)[0].any()


def test_the_trial_finds_whether_a_loss_is_a_mean_over_rows():
    assert tried(by_rows).train.loss_of_rows and tried(of_rows, ["weight"]).train.loss_of_rows
    assert not tried(lambda logprobs, row_lengths: -logprobs.mean()).train.loss_of_rows


def without_special(logits, labels):
    kept = ~torch.isin(labels, torch.tensor([2500, 2501]))
    return cross_entropy(logits[kept], labels[kept])


def hard_tokens(logits, labels):
    losses = cross_entropy(logits, labels, reduction="none")
    return losses[losses > 0.5].mean()


@pytest.mark.parametrize(
    ("function", "columns"),
    [
        (lambda logits, labels: cross_entropy(logits, labels, ignore_index=32), []),
        (torch.nn.CrossEntropyLoss(ignore_index=1234), []),
        (without_special, []),
        (hard_tokens, []),
        (lambda logprobs, weight: -(weight * logprobs).sum() / weight.sum(), ["weight"]),
        (lambda logprobs, weight: -(weight - weight.mean()) * logprobs, ["weight"]),
        (lambda logprobs, row_lengths: -logprobs / len(row_lengths), []),
    ],
)
def test_a_loss_that_depends_on_its_chunks_is_refused(function, columns):
    for vocab_size in (5000, 0):  # the data may not have decided it yet
        with pytest.raises(PartError, match="its result depends on the chunks"):
            tried(function, columns, vocab_size=vocab_size)


@pytest.mark.parametrize(
    ("function", "columns"),
    [
        (lambda logits, labels: cross_entropy(logits, labels, ignore_index=32, reduction="none"), []),
        (cross_entropy, []),
        (torch.nn.CrossEntropyLoss(label_smoothing=0.1), []),
        (lambda logprobs, weight: -(-weight).log() * logprobs, ["weight"]),
    ],
)
def test_other_losses_are_accepted(function, columns):
    assert [column.name for column in tried(function, columns).columns] == columns


def test_a_package_offers_one_in_the_group_losses(tmp_path, monkeypatch):
    (tmp_path / "mine-1.0.dist-info").mkdir()
    (tmp_path / "mine-1.0.dist-info" / "METADATA").write_text("Name: mine\nVersion: 1.0\n")
    (tmp_path / "mine-1.0.dist-info" / "entry_points.txt").write_text("[tessera.losses]\nfocal = mine:focal\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert "focal" in known_names("loss")


@pytest.mark.parametrize(
    ("function", "arguments"),
    [
        (lambda logits, weight: 0, ("logits", "weight")),
        (lambda logits, teacher_logits: 0, ("logits", "teacher_logits")),
        (lambda logits, target_probs: 0, ("logits", "target_probs")),
        (lambda labels, logits: 0, ("labels", "logits")),
        (lambda logits, targets: 0, ()),
        (lambda logits, y_true: 0, ()),
        (lambda logits, labels_n: 0, ()),
        (lambda scores, wanted: 0, ()),
    ],
)
def test_a_single_column_is_not_taken_for_the_labels(function, arguments):
    assert loss_arguments(function, {}) == arguments
