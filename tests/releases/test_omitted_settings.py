"""What is stored keeps its meaning and its hash, whatever the defaults are. The hashes are those of 4e959748."""

from dataclasses import replace

import pytest
import yaml

from orchestrator.config.loading import as_yaml, config_hash, from_yaml, shared_values
from orchestrator.config.settings import config_fields
from orchestrator.ledger.cuts import is_same_training
from orchestrator.ledger.ledger_file import read_ledger
from orchestrator.migrations.setting_names import RETIRED
from orchestrator.migrations.stored_settings import ALWAYS_HASHED, as_hashed, completed_sections, omitted
from orchestrator.run.participants.run_settings import flat, shared_meaning, shared_settings
from tests.orchestrator.config.resolved import load_resolved
from tests.releases.conftest import FOLDER, UP_TO_0_12

WIDE = [
    "codec.overrides=[{who: boundary-0, name: dense}]",
    "model.preset=1b",
    "mesh.profile=wan",
    "data.fingerprint=" + "a" * 32,
    "train.steps=7",
]
DEFAULT_TICKET = {
    "model.preset": "tiny-1.5m",
    "model.vocab_size": 0,
    "model.hidden_size": 128,
    "model.num_layers": 8,
    "model.num_heads": 4,
    "model.num_kv_heads": 2,
    "model.intermediate_size": 352,
    "model.rope_theta": 10000.0,
    "model.norm_eps": 1e-05,
    "model.dtype": "fp32",
    "codec.name": "quantized",
}
WIDE_TICKET = {
    "model.preset": "1b",
    "model.vocab_size": 0,
    "model.hidden_size": 2048,
    "model.num_layers": 16,
    "model.num_heads": 32,
    "model.num_kv_heads": 8,
    "model.intermediate_size": 8192,
    "model.rope_theta": 500000.0,
    "model.norm_eps": 1e-05,
    "model.dtype": "fp32",
    "train.steps": 7,
    "codec.name": "quantized",
    "codec.overrides": [
        {
            "who": "boundary-0",
            "name": "dense",
            "forward": None,
            "backward": None,
            "block_size": None,
            "ratio": None,
            "dtype": None,
        }
    ],
    "mesh.profile": "wan",
}


@pytest.mark.parametrize(
    ("overrides", "hashed", "ticket"),
    [([], "988296e6e1ab8bbbda99a3b9f678af8a", DEFAULT_TICKET), (WIDE, "8c93d5ff67482a335f07b09859ff55d5", WIDE_TICKET)],
)
def test_hash_and_ticket_are_those_of_the_release(overrides, hashed, ticket):
    config = load_resolved(
        None, overrides, defaults={key: one for key, one in shared_meaning({}).items() if "model." not in key}
    )
    assert config_hash(config) == hashed
    assert shared_settings(as_yaml(config)) == ticket


def test_every_setting_has_a_meaning_for_its_omission():
    lacking = {key for key in config_fields() if "." in key} - omitted().keys()
    assert not lacking, "Add to orchestrator/migrations/omitted_settings.yaml what Tessera did without these."
    assert ALWAYS_HASHED <= omitted().keys() <= config_fields().keys() | RETIRED.keys()


@pytest.mark.parametrize("name", UP_TO_0_12)
def test_an_omission_means_the_default_of_each_release(name):
    defaults = dict(flat(yaml.safe_load((FOLDER / name / "defaults.yaml").read_text())))
    if name == "0275dc1":  # it wrote "none" so, and left nothing out
        assert defaults.pop("checkpoint.resume_commit") == -1
    assert {key: value for key, value in defaults.items() if omitted().get(key, value) != value} == {}


def test_a_hash_leaves_out_only_what_an_omission_means():
    assert as_hashed({"limits": {"up_mbps": 0.0}, "train": {"seed": 0}}) == {"train": {"seed": 0}}
    assert as_hashed({"limits": {"up_mbps": 5.0}}) == {"limits": {"up_mbps": 5.0}}


def test_a_stored_config_is_completed_with_what_its_release_did():
    complete = completed_sections({"limits": {"up_mbps": 5.0}})
    assert (complete["limits"]["up_mbps"], complete["consensus"]["check_share"]) == (5.0, 0.0)
    assert from_yaml("train: {steps: 7}").codec.name == "quantized"


def test_a_ledger_with_all_settings_is_of_the_same_training_as_one_that_leaves_some_out():
    stored, _ = read_ledger(FOLDER / "ef80db7c")
    whole = replace(stored, settings=shared_values(from_yaml(yaml.safe_dump(stored.settings))))
    assert "z_loss" in whole.settings["train"].keys() - stored.settings["train"].keys()
    assert whole.config_hash == stored.config_hash and is_same_training(whole, stored)
