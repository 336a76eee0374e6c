"""One entry of a list or a mapping can be overridden, as in omegaconf."""

from __future__ import annotations

import pytest

from orchestrator.config.loading import given_keys, load
from orchestrator.config.run_config import ConfigError
from orchestrator.run.control.setting_orders import given_values

FILE = """
data:
  mix: [{source: a, weight: 3}, {source: b}]
local:
  overrides: [{who: stage-0, threads: 2}]
  deepspeed: {zero_optimization: {overlap_comm: true}}
layout: {stages: 2, layers_per_stage: [2, 2], max_model_share: 1}
model: {num_layers: 4}
"""


@pytest.fixture
def file(tmp_path):
    (tmp_path / "run.yaml").write_text(FILE)
    return str(tmp_path / "run.yaml")


def mix(config):
    return [(one.source, one.weight) for one in config.data.mix]


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        (["data.mix.0.weight=5"], [("a", 5), ("b", 1)]),
        (["data.mix[0].weight=5", "data.mix[-1].source=007"], [("a", 5), ("007", 1)]),
        (["data.mix.0={weight: 5}"], [("a", 5), ("b", 1)]),
        (["data.mix.1.weight=${model.num_layers}"], [("a", 3), ("b", 4)]),
        (["data.mix.0.weight=5", "data.mix=[{source: c}]"], [("c", 1)]),
        (["data.mix=[{source: c}]", "data.mix.0.weight=5"], [("c", 5)]),
        (["data.source=", "data.mix.0.weight=5"], [("a", 5), ("b", 1)]),
    ],
)
def test_overrides_of_entries_apply_in_their_order(overrides, expected, file):
    assert mix(load(file, overrides)) == expected


def test_every_list_and_mapping_takes_them(file):
    config = load(
        file,
        [
            "local.overrides.0.threads=3",
            "local.overrides.0.deepspeed.a.b=1e-3",
            "layout.layers_per_stage.0=1",
            "layout.layers_per_stage[1]=3",
            "model.lora_targets.1=k_proj",
            "local.deepspeed.zero_optimization.sub_group_size=1000",
            "local.deepspeed.name='10'",
        ],
    )
    assert (config.local.overrides[0].threads, config.local.threads) == (3, load().local.threads)
    assert config.local.overrides[0].deepspeed == {"a": {"b": 0.001}}
    assert (config.layout.layers_per_stage, config.model.lora_targets) == ([1, 3], ["q_proj", "k_proj"])
    assert config.local.deepspeed == {"zero_optimization": {"overlap_comm": True, "sub_group_size": 1000}, "name": "10"}
    assert load().model.lora_targets == ["q_proj", "v_proj"]


def test_calls_and_a_running_run_take_them_too(file):
    assert mix(load(file, layers=[{"data.mix.0.weight": 5, "data.mix.1.weight": 2}])) == [("a", 5), ("b", 2)]
    assert given_keys(None, ["data.mix.0.weight=5"]) == {"data.mix"}
    changed = given_values(["data.mix.0.weight=5", "data.mix.1.weight=2"], load(file))["data.mix"]
    assert [(one.source, one.weight) for one in changed] == [("a", 5), ("b", 2)]


@pytest.mark.parametrize(
    ("override", "advice"),
    [
        ("data.mix.2.weight=5", "only the entries 0 to 1"),
        ("emulate.overrides.0.up_mbps=5", "no entries. To add one, give the whole list"),
        ("data.mix[].weight=5", "as in data.mix.0.weight"),
        ("data.mix.weight=5", "as in data.mix.0.weight"),
        ("data.mix.0.wieght=5", r"Did you mean data.mix\[0\].weight\?"),
        ("local.overrides.0.thread=3", r"Did you mean local.overrides\[0\].threads\?"),
        ("local.overrides=[{who: stage-0, lr: 1}]", "Use one of: who, "),
        ("data.mix.0.weight=much", r"data.mix\[0\].weight=much must be a number"),
        ("layout.layers_per_stage.0.x=1", "has no entry x"),
        ("data.mix=[{source:a,weight:3}]", "a space after each colon"),
        ("data.mix.0={weight:3}", "a space after each colon"),
        ("train={steps:3}", "a space after each colon"),
    ],
)
def test_a_mistake_gets_advice_that_works(override, advice, file):
    with pytest.raises(ConfigError, match=advice):
        load(file, [override])


def test_a_mix_takes_the_place_of_an_emptied_source(tmp_path):
    (tmp_path / "run.yaml").write_text("data: {source: texts}")
    config = load(str(tmp_path / "run.yaml"), ["data.source=", "data.mix=[{source: a}, {source: b}]"])
    assert config == load(None, ["data.mix=[{source: a}, {source: b}]"])
