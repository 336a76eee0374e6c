"""A new setting with its default changes nothing that a run signs or hands out. The values are those of 4e959748."""

import pytest

from orchestrator.config.added_settings import ALWAYS_WRITTEN, with_defaults, without_added_defaults
from orchestrator.config.loading import as_yaml, config_hash, load
from orchestrator.config.settings import settings
from orchestrator.run.participants.run_settings import shared_settings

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
    config = load(None, overrides)
    assert config_hash(config) == hashed
    assert shared_settings(as_yaml(config)) == ticket


def test_an_added_setting_is_written_only_if_it_has_another_value():
    assert "limits.up_mbps" not in ALWAYS_WRITTEN <= set(settings())
    assert without_added_defaults({"limits": {"up_mbps": 0.0}, "train": {"seed": 0}}) == {"train": {"seed": 0}}
    assert without_added_defaults({"limits": {"up_mbps": 5.0}}) == {"limits": {"up_mbps": 5.0}}


def test_a_stored_config_that_lacks_an_added_setting_means_its_default():
    complete = with_defaults({"limits": {"up_mbps": 5.0}})
    assert (complete["limits"]["up_mbps"], complete["limits"]["compute_share"]) == (5.0, 1.0)
