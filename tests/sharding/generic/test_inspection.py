"""What is found out about a model before a run: whether it works, what it costs, and what a machine needs for it."""

from __future__ import annotations

import itertools
import json
from dataclasses import replace
from pathlib import Path

import pytest
from transformers.models.phi3 import modeling_phi3

from benchmarks.families import plain
from benchmarks.families.equality import IDS, relative_error
from benchmarks.families.tiny_models import tiny_config
from orchestrator.config.loading import as_yaml, config_hash, load
from orchestrator.config.run_config import ConfigError
from orchestrator.planning.planner import make_plan
from orchestrator.planning.text.plan_json import plan_json
from orchestrator.run.participants.run_settings import shared_settings
from orchestrator.run.preparation.pretrained_start import pinned, start_lines
from orchestrator.tickets.joining.ticket_config import install_needed
from sharding.generic.library import empty_model
from sharding.model.stage import whole_model
from sharding.packages import INSTALLER
from sharding.plan.flops import forward_flops
from sharding.plan.partition import partition, stage_parameters, whole_stage
from sharding.plan.presets import layer_parameters, parameter_count
from sharding.pretrained.model_settings import with_installed_transformers
from sharding.pretrained.transformers_version import installed_version
from tests.sharding.generic.models import write_model

pytestmark = pytest.mark.slow


def start(*settings):
    return load(None, ["model.pretrained=./base", "layout.stages=2", "layout.max_model_share=1", *settings])


def only_config(content):
    Path("base").mkdir(exist_ok=True)
    Path("base/config.json").write_text(json.dumps(content if isinstance(content, dict) else content.to_dict()))


@pytest.mark.parametrize(
    ("family", "changes", "reason"),
    [
        ("gemma3n_text", {}, "per-layer embeddings"),
        ("gemma4", {"num_kv_shared_layers": 2}, "share keys and values"),
        ("bert", {"num_hidden_layers": 2}, "its tokens depend on later ones"),
        ("t5", {}, "no causal language model"),
        ("gpt_oss", {"quantization_config": {"quant_method": "gptq"}}, "quantised with gptq"),
    ],
)
def test_a_model_that_stages_cannot_compute_is_refused_with_the_reason(family, changes, reason):
    only_config(tiny_config(family, **changes))
    with pytest.raises(ConfigError, match=reason):
        start()


def test_a_path_around_the_layers_is_found_although_nothing_fails(monkeypatch):
    """The layers pass a sum on in a tensor that looks like the positions."""
    usual = modeling_phi3.Phi3DecoderLayer.forward

    def forward(layer, x, **given):
        earlier = vars(given["position_ids"]).setdefault("first_input", x)
        return usual(layer, x + 0.01 * earlier, **given)

    monkeypatch.setattr(modeling_phi3.Phi3DecoderLayer, "forward", forward)
    only_config(tiny_config("phi3", num_hidden_layers=2))
    with pytest.raises(ConfigError, match="it gives other logits"):
        start()


def test_no_code_that_a_config_names_is_run():
    own = {"auto_map": {"AutoConfig": "own.Config", "AutoModelForCausalLM": "own.Model"}}
    only_config({"model_type": "novel", **own})
    Path("base/own.py").write_text("open('has run', 'w')")
    with pytest.raises(ConfigError, match="never runs a model's own code"):
        start()
    kernels = dict.fromkeys(("attn_implementation", "_attn_implementation_internal"), "./base")
    assert empty_model(tiny_config("phi3").to_dict() | own | kernels).config._attn_implementation == "sdpa"
    assert not Path("has run").exists()


def test_a_llama_that_the_own_decoder_would_compute_otherwise_goes_to_transformers():
    rotary = {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 1e4}
    folder = write_model("llama", hidden_act="gelu", rope_parameters=rotary, max_position_embeddings=10)
    assert relative_error(whole_model(start().model, 0)(IDS), plain.logits_of(plain.whole_model(folder), IDS)) < 1e-5


def test_measured_sizes_are_those_of_the_formulas_for_a_llama():
    sizes = {"hidden_size": 4096, "intermediate_size": 14_336, "num_attention_heads": 32, "num_key_value_heads": 8}
    only_config({"model_type": "llama", "vocab_size": 128_256, "num_hidden_layers": 2, **sizes})
    own, generic = (start("model.lora_rank=8", f"model.implementation={one}").model for one in ("auto", "transformers"))
    assert own.generic is None and parameter_count(generic) == parameter_count(own)
    flops = [forward_flops(one, whole_stage(one), 8192) for one in (own, generic)]
    assert flops[1] == pytest.approx(flops[0], rel=1e-3)
    assert generic.measured(range(1))[0].cache == 2 * 8 * 128 * 4


def test_unlike_layers_are_cut_and_planned_by_their_own_sizes_from_a_config_alone():
    only_config(tiny_config("qwen3_moe", num_hidden_layers=5, mlp_only_layers=[0, 1, 2], num_experts=64))
    config = start("layout.max_model_share=0.7")
    model, (dense, *_, sparse) = config.model, config.model.measured(range(5))
    assert layer_parameters(model)[4] > 10 * layer_parameters(model)[0] and sparse.flops < 1.1 * dense.flops

    def largest(layers=()):
        return max(stage_parameters(model, one) for one in partition(model, 3, layers))

    assert largest() == min(largest(one) for one in itertools.product((1, 2, 3), repeat=3) if sum(one) == 5)
    Path("homes.yaml").write_text("- {count: 2, gpu: rtx-3060}")
    plan = plan_json(make_plan(config, "homes.yaml", 0))
    assert list(plan["best"]["layers_per_stage"]) == [4, 1]
    assert f"needs transformers {installed_version()}" in " ".join(plan["notes"])
    assert "routers of its experts learn" in " ".join(start_lines(config))


@pytest.mark.parametrize(
    ("setting", "sentence"),
    [
        ("model.rope_theta=5", "change it there"),
        ("model.lora_targets=[q_proj]", "must name some of q_a_proj"),
        ("layout.layers_per_stage=[1,2]", "first 2 layers of this model must be on the first stage"),
    ],
)
def test_a_setting_that_does_not_fit_the_layers_is_refused(setting, sentence):
    write_model("deepseek_v4")
    with pytest.raises(ConfigError, match=sentence):
        start("model.lora_rank=2", setting)


def test_a_ticket_describes_the_model_and_names_its_version_of_transformers():
    write_model("gpt2")
    config = pinned(start("data.tokenizer=bytes"))
    ticket = shared_settings(as_yaml(config, for_sharing=True))
    assert config_hash(load(stored=[ticket])) == config_hash(config)
    with pytest.raises(ConfigError, match=r"pip install 'transformers==9.1.\*'"):
        load(stored=[ticket | {"model.transformers_version": "9.1"}])
    with pytest.raises(ConfigError, match="damaged"):
        load(stored=[ticket | {"model.architecture": ticket["model.architecture"][:-9]}])
    assert with_installed_transformers(replace(config.model, transformers_version="9.1")) == config.model


def test_the_join_script_installs_what_a_run_needs_and_nothing_else(monkeypatch, tmp_path):
    (installer := tmp_path / "installer").write_text('#!/bin/sh\necho "$@" >> installed\n')
    installer.chmod(0o700)
    monkeypatch.setenv(INSTALLER, str(installer))
    monkeypatch.setattr("orchestrator.tickets.joining.ticket_config.has_bitsandbytes", lambda: False)
    install_needed({"model.transformers_version": installed_version()})
    install_needed({"model.transformers_version": "9.1", "model.frozen": "nf4"})
    for version in ("9.1 another-package", "4.0"):
        with pytest.raises(ConfigError, match="two numbers"):
            install_needed({"model.transformers_version": version})
    assert Path("installed").read_text() == "bitsandbytes transformers==9.1.*\n"
