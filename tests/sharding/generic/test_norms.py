"""Only the norms of transformers that compute the usual formula get the fused kernel."""

from __future__ import annotations

import importlib
from unittest import mock

import pytest
import torch

from sharding.generic import norms

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("family", "name", "is_replaced"),
    [
        ("qwen3", "Qwen3RMSNorm", True),
        ("olmo2", "Olmo2RMSNorm", True),
        ("gemma2", "Gemma2RMSNorm", False),  # it multiplies by 1 + weight
        ("cohere", "CohereLayerNorm", False),
    ],
)
def test_a_norm_keeps_its_results(family, name, is_replaced, monkeypatch):
    kind = getattr(importlib.import_module(f"transformers.models.{family}.modeling_{family}"), name)
    with torch.device("meta"):
        changed = kind(8)
    norms.fuse_norms(torch.nn.Sequential(changed))
    plain = kind(8)
    torch.nn.init.normal_(plain.weight)
    changed.load_state_dict(plain.state_dict(), assign=True)
    monkeypatch.setattr(norms, "rms_norm", fused := mock.Mock(wraps=norms.rms_norm))
    x = torch.randn(2, 3, 8)
    torch.testing.assert_close(changed(x), plain(x))
    assert fused.call_count == is_replaced
    assert torch.equal(changed(x.bfloat16()), plain(x.bfloat16())) and fused.call_count == is_replaced
