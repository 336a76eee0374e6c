"""A pretrained model of each family computes and trains as in transformers."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from sharding.config import OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.model.stage import whole_model
from sharding.plan.partition import partition, stage_parameters, trained_parameters
from sharding.train_config import TrainConfig
from tests.sharding.pretrained.models import (
    FAMILIES,
    model_config,
    real_model,
    save_model,
    their_losses,
    their_model,
    trainable,
)
from tests.sharding.support import audit
from tests.sharding.support.engines import one_rank  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]
ADAMW = OptimizerConfig(lr=3e-3, max_grad_norm=0.0, warmup_steps=2)
LORA = {"lora_rank": 4, "lora_alpha": 12.0, "lora_targets": ["all-linear"]}


def logit_error(source, ids):
    with torch.no_grad():
        return (whole_model(model_config(source), 0)(ids) - their_model(source)(ids).logits).abs().max().item()


def engines(model, optimizer=ADAMW, **local):
    devices = LocalConfig(device="cpu", **local)
    return [
        StageEngine(
            EngineSpec(
                model=model,
                stage=stage,
                optimizer=optimizer,
                train=TrainConfig(seed=0, steps=4, num_microbatches=1),
                local=devices,
            )
        )
        for stage in partition(model, 2)
    ]


def train(stages, batches):
    first, last = stages
    losses = []
    for step, ids in enumerate(batches):
        x = first.forward((step, 0), np.ascontiguousarray(ids[:, :-1]), keep=True)
        result = last.loss((step, 0), x, np.ascontiguousarray(ids[:, 1:]), 1.0)
        first.backward((step, 0), result.gradient)
        for engine in stages:
            engine.apply(engine.export_gradient(), 1.0, step)
        losses.append(result.loss)
    return losses


def batches():
    return [np.random.default_rng(step).integers(0, 12, (2, 17)) for step in range(4)]


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize(("dtype", "shard_size"), [(torch.float32, "1GB"), (torch.bfloat16, "20KB")])
def test_logits_equal_those_of_transformers(tmp_path, family, dtype, shard_size):
    ids = torch.randint(320, (2, 100), generator=torch.Generator().manual_seed(1))
    assert logit_error(save_model(tmp_path, family, dtype, shard_size), ids) < 1e-5


def test_logits_of_the_real_smollm2_equal_those_of_transformers():
    from transformers import AutoTokenizer

    source = real_model()
    text = "The miller's daughter carried the flour to the market, and on the way home it began to rain."
    assert logit_error(source, AutoTokenizer.from_pretrained(source)(text, return_tensors="pt").input_ids) < 1e-4


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("lora", [{}, LORA], ids=["full", "lora"])
def test_stages_train_as_transformers_and_peft_do(tmp_path, family, lora):
    model = model_config(save_model(tmp_path, family), **lora)
    stages = engines(model, zero_stage=list(FAMILIES).index(family) % 4)
    expected = their_losses(trainable(model, 0), ADAMW, [(torch.from_numpy(ids),) * 2 for ids in batches()])
    assert train(stages, batches()) == pytest.approx(expected, abs=1e-5)
    for engine in stages:
        assert engine.parameters_count == stage_parameters(model, engine.spec.stage)
        assert len(engine.export_gradient()) == trained_parameters(model, engine.spec.stage)


@pytest.mark.parametrize(
    "local",
    [{"activation_checkpointing": True}, {"dtype": "bf16"}, {"zero_stage": 3, "offload": "cpu"}],
    ids=["checkpointing", "bf16", "offload"],
)
def test_the_state_of_lora_has_only_adapters_and_moves_to_other_devices(tmp_path, local):
    model = model_config(save_model(tmp_path, "qwen3"), lora_rank=2)
    plain, others = engines(model), engines(model, **local)
    assert [one.parameter_hash() for one in others] == [one.parameter_hash() for one in plain]
    train(plain, batches())
    for engine, other in zip(plain, others, strict=True):
        assert all(".lora_" in one.name for one in engine.state_inventory())
        other.load_named_state(engine.named_state())
        assert other.parameter_hash() == engine.parameter_hash()
    tolerance = 2e-2 if "dtype" in local else 1e-6
    assert train(others, batches()) == pytest.approx(train(plain, batches()), rel=tolerance)


def test_a_stage_never_constructs_the_parameters_of_another(tmp_path):
    model = model_config(save_model(tmp_path, "smollm2"), **LORA)
    for stage in partition(model, 2):
        with audit.recording():
            StageEngine(
                EngineSpec(
                    model=model,
                    stage=stage,
                    optimizer=ADAMW,
                    train=TrainConfig(seed=0, steps=4, num_microbatches=1),
                    local=LocalConfig(device="cpu"),
                )
            )
        assert audit.constructed_elements() == stage_parameters(model, stage)


def test_the_hash_of_a_stage_covers_its_frozen_weights(tmp_path):
    models = (
        model_config(save_model(tmp_path / str(one), "llama 3", one), lora_rank=2)
        for one in (torch.float32, torch.half)
    )
    assert len({engines(model)[0].parameter_hash() for model in models}) == 2


def test_muon_trains_adapters_that_begin_at_zero(tmp_path):
    model = model_config(save_model(tmp_path, "smollm2"), **LORA)
    losses = train(engines(model, OptimizerConfig(name="muon", lr=0.02, warmup_steps=0)), batches()[:1] * 4)
    assert losses[-1] < losses[0] - 0.1
