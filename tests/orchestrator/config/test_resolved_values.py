"""What a run resolves is no setting: users cannot write it, and stored configs keep it."""

import pytest
import yaml

from orchestrator.config.loading import as_settings, as_yaml, chosen_values, load
from orchestrator.config.run_config import ConfigError
from orchestrator.config.settings import config_fields, resolved_keys
from orchestrator.migrations.setting_names import ONCE_DOCUMENTED


@pytest.mark.parametrize("key", sorted(resolved_keys() - set(ONCE_DOCUMENTED)))
def test_a_resolved_value_is_unknown_in_every_source_of_the_user(key, tmp_path):
    section, name = key.split(".")
    nested = {section: {name: config_fields()[key].default}}
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(nested))
    for source in ({"overrides": [f"{key}=1"]}, {"layers": [nested]}, {"path": str(tmp_path / "run.yaml")}):
        with pytest.raises(ConfigError, match=f"^Unknown setting {key}\\."):
            load(**source)


@pytest.mark.parametrize("argument", ["mesh={hosted: true}", "model.block_sizes.0=3", "codec.description.forward=3"])
def test_neither_a_section_nor_an_entry_leads_to_one(argument):
    with pytest.raises(ConfigError, match=r"^Unknown setting"):
        load(None, [argument])


def test_each_resolved_value_says_what_it_is():
    assert [key for key in resolved_keys() if not config_fields()[key].explanation.endswith(".")] == []


def test_printed_settings_have_none_but_a_whole_config_of_an_earlier_release_keeps_them(tmp_path):
    config = load(stored=[{"data.fingerprint": "f", "mesh.hosted": True}])
    printed = as_settings(config)
    assert [key for key in resolved_keys() if key.split(".")[1] in printed[key.split(".")[0]]] == []
    (tmp_path / "whole.yaml").write_text(as_yaml(config))
    assert load(str(tmp_path / "whole.yaml")) == config


def test_printed_settings_leave_open_what_the_data_decide():
    config = load(stored=[{"train": {"steps": "auto", "seq_len": "auto", "auto_warmup": True}}])
    printed = as_settings(config)
    assert (printed["train"]["steps"], printed["train"]["seq_len"]) == ("auto", "auto")
    assert "warmup_steps" not in printed["optimizer"]


def test_a_host_remembers_the_keepers_with_which_an_earlier_release_let_her_begin():
    config = load(None, ["checkpoint.keepers=3", "train.steps=auto"])
    assert chosen_values(config, {"checkpoint.keepers", "train.steps"}) == {
        "checkpoint.keepers": 3,
        "train.steps": "auto",
    }
