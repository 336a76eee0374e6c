"""References and `???` mean what they do in omegaconf, also for settings from which others are derived."""

from __future__ import annotations

import json

import pytest
from omegaconf import OmegaConf

from orchestrator.config import rotary
from orchestrator.config.loading import load, plain_values
from orchestrator.config.run_config import ConfigError
from orchestrator.config.settings import user_settings
from orchestrator.run.control.setting_orders import given_values
from tessera.arguments import settings_of


@pytest.fixture
def file(tmp_path):
    def write(text, name="run.yaml"):
        (tmp_path / name).write_text(text)
        return str(tmp_path / name)

    return write


def outcome(*arguments, path=None):
    try:
        return load(path, arguments, warn=lambda text: None)
    except ConfigError as error:
        return str(error)


def samples(setting):
    if setting.choices:
        return setting.choices
    return {int: ["2"], float: ["0.5"], bool: ["true"], str: ["null"], list: ["[]"], dict: ["{a: 1}"]}[
        setting.value_type
    ]


@pytest.mark.slow
def test_every_setting_means_the_same_in_a_variable(monkeypatch):
    for key, setting in user_settings().items():
        for text in samples(setting) if "[]" not in key else ():
            monkeypatch.setenv("VALUE", text)
            assert outcome(f"{key}=${{oc.env:VALUE}}") == outcome(f"{key}={text}"), key


@pytest.mark.parametrize(
    ("key", "text"),
    [
        ("model.preset", "125m"),
        ("model.pretrained", "null"),
        ("train.steps", "auto"),
        ("layout.layers_per_stage", "[2, 2, 2, 2]"),
        ("data.mix", "[{source: a, weight: 3}, {source: b}]"),
        ("checkpoint.resume_commit", "-1"),
        ("checkpoint.resume_commit", ""),
        ("optimizer", "{lr: 0.01}"),
    ],
)
def test_a_variable_is_read_as_the_value_itself(monkeypatch, key, text):
    monkeypatch.setenv("VALUE", text)
    literal = load(None, [f"{key}={text}"], warn=len)
    assert outcome(f"{key}=${{oc.env:VALUE}}") == literal
    if text:  # omegaconf decodes no empty text
        assert outcome(f"{key}=${{oc.decode:${{oc.env:VALUE}}}}") == literal


@pytest.mark.parametrize("preset", ["${oc.env:SIZE}", "${run_id}", "${oc.select:nothing,125m}", "${..run_id}"])
def test_a_preset_from_a_reference_has_its_sizes(monkeypatch, preset):
    monkeypatch.setenv("SIZE", "125m")
    config = load(None, ["run_id=${oc.env:SIZE}", f"model.preset={preset}", "train.steps=${model.hidden_size}"])
    assert (config.model.hidden_size, config.model.num_layers, config.train.steps) == (768, 12, 768)


@pytest.mark.parametrize("nothing", ["null", "none", "", "${oc.env:NO_MODEL,null}", "${oc.env:NO_MODEL,''}"])
def test_no_pretrained_model_keeps_the_preset(file, nothing):
    assert load(file("model: {preset: 125m}"), [f"model.pretrained={nothing}"]).model.hidden_size == 768


def test_a_scaling_from_a_variable_stretches_from_the_trained_length(monkeypatch):
    monkeypatch.setenv("S", "yarn")
    monkeypatch.setattr(rotary, "_resumed", lambda settings: ({}, 32))
    arguments = ["model.rope_scaling=${oc.env:S}", "model.rope_factor=4", "run_id=${model.rope_original_positions}"]
    config = load(None, arguments)
    assert (config.model.rope_original_positions, config.run_id) == (32, "32")


def test_a_reference_gets_a_derived_default():
    config = load(None, ["model.preset=125m", "mesh.profile=wan", "run_id=${codec.name}", "checkpoint.url=c/${run_id}"])
    assert (config.codec.name, config.checkpoint.url) == ("quantized", "c/quantized")


def test_mappings_and_lists_can_be_references(file, monkeypatch):
    monkeypatch.setenv("DS", file('{"steps_per_print": 5}', "ds.json"))
    text = "local:\n  deepspeed: ${oc.env:DS}\n  overrides:\n  - who: stage-1\n    deepspeed: ${local.deepspeed}\n"
    config = load(file(text), ["layout.stages=3", "layout.layers_per_stage=[${layout.stages}, 3, 2]"])
    assert config.local.deepspeed == config.local.overrides[0].deepspeed == {"steps_per_print": 5}
    assert config.layout.layers_per_stage == [3, 3, 2]


def test_the_text_of_a_variable_is_not_resolved_again(monkeypatch):
    monkeypatch.setenv("TEXT", "costs ${run_id}")
    assert load(None, ["telemetry.prompts=${oc.env:TEXT}"]).telemetry.prompts == ["costs ${run_id}"]


@pytest.mark.parametrize("reference", ["", "run_id: r${train.steps}\n"])
def test_missing_values_are_named_unless_they_are_filled(file, reference):
    path = file(f"{reference}data:\n  source: ???\ncheckpoint:\n  url: ???\n")
    assert outcome(path=path).startswith("data.source, checkpoint.url are missing")
    assert outcome("data.source=a", path=path).startswith("checkpoint.url is missing")
    assert load(path, ["data.source=a", "checkpoint.url=ck"]).checkpoint.url == "ck"
    assert load([file("data: {source: a}\ncheckpoint: {url: ck}", "base.yaml"), path]).data.source == "a"


@pytest.mark.parametrize("key", ["train.steps", "faults", "local.deepspeed", "checkpoint.resume_commit", "train"])
def test_any_kind_of_setting_can_be_missing(file, key):
    assert outcome(path=file(f"{key}: ???")).startswith(f"{key} is missing")


def test_entries_and_sections_can_be_missing(file):
    assert outcome(path=file("data:\n  mix:\n  - source: ???")).startswith("data.mix[0].source is missing")
    assert load(file("train: ???"), ["train.steps=7"]).train.steps == 7


@pytest.mark.parametrize(
    ("arguments", "late"),
    [
        (["checkpoint.url=ck/${run_id}"], "run_id"),
        (["checkpoint.url=ck/${oc.select:run_id}"], "run_id"),
        (["checkpoint.interval=${train.steps}", "train.epochs=2"], "train.steps"),
        (["checkpoint.interval=${train.steps}", "train.steps=auto"], "train.steps"),
        (["run_id=r${train.seq_len}", "train.seq_len=auto"], "train.seq_len"),
        (["run_id=r${model.vocab_size}"], "model.vocab_size"),
        (["run_id=r${data.fingerprint}"], "data.fingerprint"),
        (["public.page=${checkpoint.url}/page"], "checkpoint.url"),
    ],
)
def test_a_reference_to_what_the_start_decides_is_refused(arguments, late):
    assert outcome(*arguments).startswith(f"{arguments[0].partition('=')[0]} refers to {late}, which is only decided")


def test_steps_in_place_of_epochs_can_be_referred_to(file):
    path = file("train:\n  epochs: ${oc.env:NO_EPOCHS}\ncheckpoint:\n  interval: ${train.steps}\n")
    assert load(path, ["train.steps=30"]).checkpoint.interval == 30


def test_commands_read_single_settings_as_load_does(monkeypatch):
    monkeypatch.setenv("JOB", "7")
    written = {"run_id": "j${oc.env:JOB}", "checkpoint.url": "${model.preset}/${run_id}"}
    assert plain_values(written, ["run_id", "data.source"]) == {"run_id": "j7"}
    assert plain_values(written, ["checkpoint.url"]) == {"checkpoint.url": f"{load().model.preset}/j7"}


def test_a_change_refers_to_the_running_config(monkeypatch):
    monkeypatch.setenv("MORE", "+500")
    running = load(None, ["train.steps=4000"])
    assert given_values(["optimizer.decay_start=${train.steps}"], running) == {"optimizer.decay_start": 4000}
    assert given_values(["train.steps=${oc.env:MORE}"], running) == {"train.steps": "+500"}


def of_api(config, overrides=()):
    request = json.loads(json.dumps(settings_of(config, overrides)))
    return load(request["path"], request["arguments"], layers=request["layers"])


@pytest.mark.parametrize("overrides", [["train.steps=30"], {"train.steps": 30}, {"train": {"steps": 30}}])
def test_a_dict_config_is_resolved_after_its_overrides(overrides):
    config = OmegaConf.create(
        {"run_id": "w${model.hidden_size}", "train": {"steps": "???"}, "checkpoint": {"interval": "${train.steps}"}}
    )
    loaded = of_api(config, overrides)
    assert (loaded.run_id, loaded.checkpoint.interval) == ("w128", 30)
    with pytest.raises(ConfigError, match=r"^train\.steps is missing"):
        of_api(config)


@pytest.mark.filterwarnings("ignore:register_new_resolver")  # omegaconf 2.3 has no other
def test_a_dict_config_keeps_its_parent_and_its_resolvers():
    OmegaConf.register_new_resolver("twice", lambda number: 2 * number)
    try:
        part = {"run_id": "${name}", "train": {"steps": 5, "validate_every": "${twice:${.steps}}"}}
        config = OmegaConf.create({"name": "lab", "tessera": part})
        loaded = of_api(config.tessera, ["train.steps=8"])
    finally:
        OmegaConf.clear_resolver("twice")
    assert (loaded.run_id, loaded.train.validate_every, config.tessera.train.steps) == ("lab", 16, 5)
