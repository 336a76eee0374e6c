"""What `tessera set` lets the owner sign."""

import json
from dataclasses import replace

import pytest

from actors.interface.status import MeshStatus, RunPhase
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.run.control.setting_orders import given_values, ordered_settings
from orchestrator.run.preparation.resolve import resolve_config

STATUS = MeshStatus("lab", RunPhase.TRAINING, 50, 100, 50, "", "", (), (), (), {})


def ordered(*arguments, config=None, status=STATUS):
    return json.loads(ordered_settings(config or load(None, []), status, given_values(arguments), print))


def test_values_get_their_types_and_a_decay_brings_its_schedule():
    assert ordered("optimizer.lr=1e-4", "optimizer.decay_start=now", "train.steps=+20") == {
        "optimizer.lr": 1e-4,
        "optimizer.decay_start": "+0",
        "optimizer.schedule": "wsd",
        "train.steps": "+20",
    }


@pytest.mark.parametrize(
    ("argument", "words"),
    [
        ("train.seq_len=64", "cannot change while"),
        ("optimizer.lr=-1", "optimizer.lr"),
        ("optimizer.lr=nan", "optimizer.lr"),
        ("optimizer.rate=1", "Unknown setting"),
        ("train.steps=50", "at step 50 already"),
        ("train.steps=auto", "train.steps"),
        ("optimizer.decay_start=100", "ends at step 100"),
        ("averaging.interval=4", "between 1 and more"),
        ("train.num_microbatches=100000", "more microbatches"),
        ("data.mix=[]", "needs its sources"),
        ("data.mix=[{source: 'https://user:secret@192.0.2.1/x'}]", "credentials"),
    ],
)
def test_a_value_that_the_run_cannot_train_with_is_refused(argument, words):
    with pytest.raises(ConfigError, match=words):
        ordered(argument)


def test_the_voters_reason_is_passed_on():
    with pytest.raises(ConfigError, match="has not begun"):
        ordered("optimizer.lr=1", status=replace(STATUS, not_steerable="it has not begun"))


def test_a_mix_is_signed_with_the_fingerprints_of_its_sources(tmp_path):
    for name, text in (("a", "alpha "), ("b", "beta "), ("copy", "alpha ")):
        (tmp_path / f"{name}.txt").write_text(text * 3000)
    config = resolve_config(load(None, [f"data.source={tmp_path}/a.txt"]))
    mix = ordered(f"data.mix=[{{source: {tmp_path}/a.txt}}, {{source: {tmp_path}/b.txt}}]", config=config)["data.mix"]
    assert [config.data.fingerprint.startswith(one["fingerprint"]) for one in mix] == [True, False]
    with pytest.raises(ConfigError, match="same data"):
        ordered(f"data.mix=[{{source: {tmp_path}/a.txt}}, {{source: {tmp_path}/copy.txt}}]", config=config)
