"""Tensor parallel ranks split transformers' layers as the config's plan says, and compute what one rank does."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
import transformers

from benchmarks.families.tensor_parallel import Case, compare, is_equal, sweep, tiny_model
from orchestrator.config.loading import as_yaml, config_hash, load
from orchestrator.config.run_config import ConfigError
from orchestrator.run.participants.run_settings import shared_settings
from orchestrator.run.preparation.pretrained_start import pinned
from sharding.generation.batch import cache_bytes_per_token
from sharding.local_config import LocalConfig
from sharding.model.stage import build_stage
from sharding.parallel.group import TensorParallelGroup
from sharding.plan.partition import whole_stage
from sharding.plan.tensor_split import held_share, split_sublayers
from tests.sharding.generic.models import write_model

pytestmark = pytest.mark.slow

SHORT = {"num_hidden_layers": 2}
SIX_HEADS = SHORT | {"num_attention_heads": 6, "hidden_size": 48}
LORA = {"lora_rank": 2, "lora_targets": ["all-linear"], "lora_dropout": 0.2}


def differing(cases):
    results = zip(cases, compare(list(cases.values())), strict=True)
    return {name: result for name, result in results if not is_equal(result)}


def test_two_ranks_have_the_loss_the_gradients_and_the_logits_of_one():
    capped = tiny_model("gemma2", **SHORT, attention_dropout=0.3)
    biased = tiny_model("phi", **SHORT, attention_dropout=0.3, resid_pdrop=0.3)
    uneven = tiny_model("qwen3", **SIX_HEADS, attention_bias=True, attention_dropout=0.3)
    fused = tiny_model("phi3", **SHORT)
    hybrid = SHORT | {"layer_types": ["linear_attention", "full_attention"]}
    cases = {
        "a capped head": Case(capped, z_loss=0.1),
        "dropout in unfused attention": Case(replace(capped, dropout=True), recomputes=True),
        "biases, and dropout of the output": Case(replace(biased, dropout=True), (1.0, 2.0)),
        "key heads with unequal groups": Case(replace(uneven, dropout=True, mask_documents=True), (2.0, 1.0)),
        "adapters": Case(replace(uneven, **LORA), (2.0, 1.0), recomputes=True),
        "fused matrices": Case(fused, (1.0, 2.0)),
        "adapters of fused matrices": Case(replace(fused, **LORA)),
        "quantised weights": Case(replace(uneven, **LORA, frozen="nf4"), (2.0, 1.0)),
        "sinks": Case(tiny_model("granite_swa", **SHORT)),
        "a shared expert without a plan": Case(tiny_model("qwen2_moe", **SHORT)),
        "a gated shared expert, and recurrent layers": Case(tiny_model("qwen3_next", **hybrid), recomputes=True),
        "experts with biases, and attention without a plan": Case(tiny_model("gpt_oss", **SHORT)),
    }
    assert not differing(cases)


def test_ranks_may_outnumber_the_heads_and_the_experts():
    ranks = (1.0,) * 3
    cases = {
        "one key head": Case(tiny_model("llama", **SHORT, num_key_value_heads=1), ranks),
        "two heads and experts": Case(
            tiny_model("mixtral", **SHORT, num_attention_heads=2, num_local_experts=2), ranks
        ),
    }
    assert not differing(cases)


@pytest.mark.large
def test_no_family_with_a_plan_differs():
    outcomes = {family: outcome for family, outcome, _ in sweep()}
    assert "equal" in outcomes.values()
    assert [family for family, outcome in outcomes.items() if outcome == "DIFFERENT"] == []


def test_a_split_sublayer_takes_one_sum_in_each_direction_and_the_plan_knows_its_size(monkeypatch):
    model = tiny_model("deepseek_v3", **SHORT)
    stage = build_stage(model, whole_stage(model), 0, group=TensorParallelGroup(0, (1.0, 1.0)), values=ones)
    sums = []
    monkeypatch.setattr("torch.distributed.all_reduce", lambda tensor, **_: sums.append(tensor))
    y = stage.hidden(torch.ones(1, 5, dtype=torch.int64))
    assert len(sums) == 1 + 2 * model.num_layers  # the embedding has one
    sums.clear()
    y.sum().backward()
    assert len(sums) == 1 + 2 * model.num_layers  # and here the head

    whole = build_stage(model, whole_stage(model), 0, "meta")
    held, total = (sum(value.numel() for value in part.layers.parameters()) for part in (stage, whole))
    assert held_share(model, (1.0, 1.0)) == pytest.approx(held / total)
    assert held < 0.65 * total


def test_the_memory_for_caches_counts_what_ranks_repeat():
    def copies(model, ranks):
        sizes = [cache_bytes_per_token(model, whole_stage(model), LocalConfig(tensor_parallel=n)) for n in (ranks, 1)]
        return sizes[0] / sizes[1]

    assert [copies(tiny_model("llama", **SHORT), ranks) for ranks in (2, 4)] == [1, 2]
    assert copies(tiny_model("deepseek_v3", **SHORT), 2) == 2


def ones(name, shape):
    return torch.ones(shape)


def test_a_plan_that_would_be_wrong_is_followed_matrix_by_matrix(monkeypatch):
    plan = {"layers.*.mlp.gate_up_proj": "colwise", "layers.*.mlp.down_proj": "rowwise"}
    monkeypatch.setattr(transformers.Phi3Config, "base_model_tp_plan", plan | {"layers.*.self_attn.o_proj": "unknown"})
    model = tiny_model("phi3", num_hidden_layers=1)
    assert [(sublayer.path, sublayer.by_matrix) for sublayer in split_sublayers(model, 0, 2)] == [("mlp", True)]


def start(*settings):
    return load(None, ["model.pretrained=./base", "model.implementation=transformers", *settings])


def test_a_model_without_a_plan_is_refused():
    write_model("gpt2")
    with pytest.raises(ConfigError, match="cannot be split over ranks: use data_parallel"):
        start("local.tensor_parallel=2")


def test_a_model_that_was_stored_without_its_sublayers_can_be_split():
    write_model("gemma2")
    config = pinned(start("data.tokenizer=bytes"))
    stored = [shared_settings(as_yaml(config, for_sharing=True)) | {"model.sublayers": ""}]
    assert not load(stored=stored).model.sublayers
    split = load(None, ["local.tensor_parallel=2"], stored=stored)
    assert split.model.sublayers == config.model.sublayers
    assert config_hash(split) == config_hash(config)
