"""Which kernels a pass calls on a GPU, and that their results are those of a CPU."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch

from sharding.config import OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.model.stage import whole_model
from sharding.plan.partition import whole_stage
from tests.sharding.gpu.processes import on_gpus
from tests.sharding.gpu.training import MODEL

pytestmark = [pytest.mark.slow, pytest.mark.connected]
WIDE = replace(MODEL, hidden_size=256, intermediate_size=512, num_layers=2, separator_id=0)


def microbatches(gpu, rank, rendezvous, dtype, tokens, masks):
    """Return the counts of a second microbatch, and how far the sum of both gradients is from a CPU's in fp32."""
    model = replace(WIDE, mask_documents=masks)
    ids = np.random.default_rng(0).integers(0, 12, (2, tokens + 1)).astype(np.int32)  # every twelfth ends a document
    local = LocalConfig(device="cuda", dtype=dtype)
    spec = EngineSpec(model=model, stage=whole_stage(model), optimizer=OptimizerConfig(), local=local)
    expected = plain_gradient(model, spec.train.seed, ids)
    engine = StageEngine(replace(spec, rendezvous=rendezvous))
    for index in range(2):
        with gpu.counting() as counts:
            engine.loss((0, index), ids[:, :-1].copy(), ids[:, 1:].copy(), 0.5)
    return counts, np.linalg.norm(engine.export_gradient() - expected) / np.linalg.norm(expected)


def plain_gradient(model, seed, ids):
    whole = whole_model(model, seed)
    tokens = torch.from_numpy(ids).long()
    loss = whole.mean_loss(whole(tokens[:, :-1], context=whole.context_of(ids[:, 1:])), tokens[:, 1:])
    return torch.cat([one.flatten() for one in torch.autograd.grad(loss, list(whole.parameters()))]).numpy()


def counted(dtype, tokens, masks=False):
    return on_gpus(partial(microbatches, dtype=dtype, tokens=tokens, masks=masks))[0]


@pytest.mark.parametrize(("dtype", "rounding"), [("fp32", 1e-5), ("bf16", 3e-2)])
def test_all_documents_of_a_microbatch_get_one_call_of_attention_in_each_layer(dtype, rounding):
    counts, distance = counted(dtype, 128, masks=True)
    assert counts.attention == WIDE.num_layers and distance < rounding
    assert counts.unfused_attention == counts.cudnn_attention == 0


@pytest.mark.parametrize(("tokens", "may_use_cudnn"), [(128, True), (64, False)])
def test_only_rows_of_a_regular_length_may_use_cudnn(tokens, may_use_cudnn):
    counts, distance = counted("bf16", tokens)
    assert counts.cudnn_attention == may_use_cudnn * WIDE.num_layers and distance < 3e-2
    # In each layer, the products' kernels add three large weight gradients in fp32, and three parts of input gradients.
    assert counts.calls["addmm"] == counts.calls["addmm_"] == 3 * WIDE.num_layers
