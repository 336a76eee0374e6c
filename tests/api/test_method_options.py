"""A method gets its options as they were written, by every way that they travel."""

from __future__ import annotations

import json
import math
from functools import reduce

import pytest

import tessera
from orchestrator.club.backup import remember_command
from orchestrator.club.folder.remembered import _stored_settings
from orchestrator.club.folder.stored_state import HOST_CONFIG
from orchestrator.config.given import verbatim
from orchestrator.config.loading import as_dict, as_yaml, config_hash, from_yaml, load
from orchestrator.config.run_config import ConfigError
from tessera.arguments import settings_of
from tests.orchestrator.config.resolved import load_resolved

NAMED = [
    *("optimizer.name=own", "optimizer.source_hash=0", "codec.name=own", "codec.source_hash=0"),
    *("averaging.interval=2", "averaging.outer_optimizer=own", "averaging.outer_hash=0"),
    *("model.block=own", "model.block_hash=0", "model.block_sizes=[9]"),
]
KEYS = ["optimizer.options", "codec.options", "averaging.outer_options", "model.block_options"]
WRITTEN = {
    "False": False, "TRUE": True, "false": False, "off": False, "yes": True,
    "None": None, "null": None, "~": None,
    ".5": 0.5, "1.e-8": 1e-8, "1e-8": 1e-8, "5.": 5.0, "+3": 3, "-2": -2, "0": 0, "1_000": 1000,
    "inf": math.inf, "-.inf": -math.inf,
    "'1'": "1", '"False"': "False", "'none'": "none", "'(a, b)'": "(a, b)", "!!str 2": "2",
    "int8": "int8", "y": "y", "1.2.3": "1.2.3", "2026-01-01": "2026-01-01",
    "[.9, False, '3']": [0.9, False, "3"], "{inner: None, '0': 1}": {"inner": None, "0": 1},
}  # fmt: skip
TEXT = "{" + ", ".join(f"o{number}: {text}" for number, text in enumerate(WRITTEN)) + "}"
MEANT = {f"o{number}": value for number, value in enumerate(WRITTEN.values())}
TEXTS = {f"t{number}": text for number, text in enumerate([*WRITTEN, "1", "none", "007", "(1, 2)", ""])}


def options(config, key="optimizer.options"):
    """As JSON, in which 1, 1.0 and true differ."""
    return json.dumps(reduce(getattr, key.split("."), config), sort_keys=True)


def same(values):
    return json.dumps(values, sort_keys=True)


@pytest.mark.parametrize("key", KEYS)
def test_the_command_line_a_file_and_a_variable_give_the_same_values(key, tmp_path, monkeypatch):
    section, name = key.split(".")
    (tmp_path / "run.yaml").write_text(f"{section}:\n  {name}: {TEXT}\n")
    monkeypatch.setenv("OPTIONS", TEXT)
    assert options(load_resolved(None, [*NAMED, f"{key}={TEXT}"]), key) == same(MEANT)
    assert options(load_resolved(str(tmp_path / "run.yaml"), NAMED), key) == same(MEANT)
    assert options(load_resolved(None, [*NAMED, f"{key}=${{oc.env:OPTIONS}}"]), key) == same(MEANT)


@pytest.mark.parametrize("reference", ["'${oc.env:FLAG}'", "${oc.env:FLAG}"])
def test_a_variable_for_one_option_is_read_and_leaves_the_others_as_they_are(reference, monkeypatch):
    monkeypatch.setenv("FLAG", "False")
    config = load_resolved(None, [*NAMED, f"optimizer.options={{flag: {reference}, text: '1', rate: .5}}"])
    assert options(config) == same({"flag": False, "text": "1", "rate": 0.5})


def test_pythons_values_stay_as_they_are_also_beside_a_reference():
    given = TEXTS | MEANT | {"steps": "${train.steps}"}
    layers = settings_of({"optimizer.options": given, "train.steps": 7}, ())["layers"]
    assert options(load_resolved(None, NAMED, layers=layers)) == same(given | {"steps": 7})


def test_a_key_that_would_become_a_text_is_refused_in_python():
    with pytest.raises(tessera.ConfigError, match=r"optimizer\.options\.rates has the key 0"):
        settings_of({"optimizer": {"options": {"rates": {0: 0.5}}}}, ())


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("{betas: (0.9, 0.95)}", r"options\.betas begins with a parenthesis.*\[0\.9, 0\.95\]"),
        ("{inner: {betas: (1,)}}", r"options\.inner\.betas begins with a parenthesis"),
        ("{clip: none}", r"options\.clip=none is unclear"),
        ("{seed: [010]}", r"options\.seed\[0\]=010 is unclear"),
        ("{eps: nan}", r"options\.eps=nan is unclear"),
        ("{beta:0.9}", "beta:0.9 as a name without a value"),
        ("{beta=0.9}", "beta=0.9 as a name without a value"),
        ("{beta: 0,9}", "9 as a name without a value"),
        ("{rates: {0: 1}}", r"options\.rates has the key 0"),
    ],
)
def test_what_could_mean_two_things_is_refused_by_its_name(text, sentence):
    with pytest.raises(ConfigError, match=sentence):
        load_resolved(None, [*NAMED, f"optimizer.options={text}"])


def test_a_tuple_on_a_line_of_its_own_is_refused_too(tmp_path):
    (tmp_path / "run.yaml").write_text("optimizer:\n  options:\n    betas: (0.9, 0.95)\n")
    with pytest.raises(ConfigError, match=r"optimizer\.options\.betas"):
        load_resolved(str(tmp_path / "run.yaml"), NAMED)


def test_deepspeeds_word_none_stays_a_text():
    config = load(None, ["local.deepspeed={zero_optimization: {overlap_comm: False}, device: none}"])
    assert config.local.deepspeed == {"zero_optimization": {"overlap_comm": False}, "device": "none"}


def test_options_come_back_from_all_that_stores_them(tmp_path):
    given = TEXTS | MEANT
    config = load_resolved(None, NAMED, layers=[{"optimizer.options": given}])
    (tmp_path / "printed.yaml").write_text(as_yaml(config))
    remember_command(tmp_path, ["host"], {"optimizer.options": given})
    restored = [
        from_yaml(as_yaml(config)),
        load(str(tmp_path / "printed.yaml")),
        load(stored=[verbatim(as_dict(config))]),
        load_resolved(None, NAMED, stored=[_stored_settings(tmp_path / HOST_CONFIG)]),
    ]
    assert [options(one) for one in restored] == [same(given)] * 4
    assert config_hash(restored[0]) == config_hash(config)
