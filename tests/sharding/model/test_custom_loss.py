"""A custom loss sees the counted tokens' whole logits, however the head divides them."""

from __future__ import annotations

import pytest
import torch

from sharding.config import ModelConfig
from sharding.model.generic_stage import CappedHead
from sharding.model.head import Head
from sharding.parallel.group import ALONE
from sharding.parts import known_names
from sharding.plan import loss_chunks
from tests.sharding.support.custom_loss_worker import errors, whole_weight
from tests.sharding.support.ranks import run_ranks

MODEL = ModelConfig(vocab_size=301, hidden_size=16)


@pytest.mark.parametrize("few", [1, 10**6], ids=["chunks", "whole"])
def test_loss_and_gradients_equal_those_of_torch(few, monkeypatch):
    monkeypatch.setattr(loss_chunks, "FEW_LOGITS", few)
    assert max(errors(Head(MODEL, ALONE), whole_weight())) < 1e-5
    capped = CappedHead(MODEL, 5.0, bias=False)
    assert max(errors(capped, whole_weight(), after=lambda logits: 5 * torch.tanh(logits / 5))) < 1e-5


@pytest.mark.slow
@pytest.mark.connected
def test_so_do_those_of_unequal_tensor_parallel_ranks(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    for rank in run_ranks("tests.sharding.support.custom_loss_worker", 2, [str(tmp_path / "store")]):
        assert max(rank["errors"]) < 1e-5


def test_a_package_offers_one_in_the_group_losses(tmp_path, monkeypatch):
    (tmp_path / "mine-1.0.dist-info").mkdir()
    (tmp_path / "mine-1.0.dist-info" / "METADATA").write_text("Name: mine\nVersion: 1.0\n")
    (tmp_path / "mine-1.0.dist-info" / "entry_points.txt").write_text("[tessera.losses]\nfocal = mine:focal\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert "focal" in known_names("loss")
