"""All files of a sealed LoRA run of release b4e46d0 still open: it resumes, is exported, and pays its participants."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from actors.run_events.resuming import SettingChanged
from checkpoint.catalog import newest_good
from checkpoint.load import load_manifest
from checkpoint.sealing.stored_keys import load_keys
from checkpoint.storage.store import Store
from orchestrator.cli.main import main
from orchestrator.inference.gateway.keys import KeyFile, key_hash
from orchestrator.run.participants.specs import initial_specs
from orchestrator.trustees.consent import pending_requests
from orchestrator.trustees.key_folder import KeyFolder
from tests.releases.conftest import only
from tests.releases.test_stored import resolved, resumed_losses

pytestmark = only("b4e46d0/lora")


@pytest.fixture(autouse=True)
def expected(release: Path, monkeypatch: pytest.MonkeyPatch) -> dict:
    """Use the keys of the machine that has made the run, and return what the release has computed."""
    monkeypatch.setenv("XDG_STATE_HOME", str(release / "state"))
    return json.loads((release / "expected.json").read_text())


@pytest.mark.slow
def test_it_resumes_with_the_keys_of_two_trustees_and_gives_the_same_losses(expected: dict, one_rank: None) -> None:
    events: list = []
    config = resolved("checkpoint.resume=store", "checkpoint.resume_commit=3", events=events)
    assert not [event for event in events if isinstance(event, SettingChanged)]
    store = Store.open("store")
    sealed = load_keys(store, load_manifest(store, config.checkpoint.resumed))
    trustees = [KeyFolder.load(name).key for name in ("ada", "bo")]
    keys = sealed.combine({sealed.number_of(one.public): sealed.shares_of(one) for one in trustees})
    later = {step: expected["loss_of_step"][step] for step in "456"}
    assert resumed_losses(config, keys) == pytest.approx(later, abs=1e-6, rel=0)


@pytest.mark.slow
def test_an_export_that_one_trustee_had_approved_is_completed_by_another(expected: dict) -> None:
    (request,) = pending_requests()
    assert main(["export", "store", "model", "--approval", "ada.approval"]) == 2
    assert main(["trustee", "approve", "bo", "export.request", "--request", request.code, "--out", "bo.approval"]) == 0
    assert main(["export", "store", "model", "--approval", "ada.approval", "bo.approval"]) == 0
    norms = {name: np.linalg.norm(one.astype(float)) for name, one in load_file("model/model.safetensors").items()}
    assert norms == pytest.approx(expected["exported_norms"], rel=1e-6)


def test_its_checkpoints_are_proven_and_a_trustee_knows_which_layers_it_has_given(capsys) -> None:
    assert main(["checkpoints", "store", "--verify", "--json"]) == 0
    assert {one["commit"]: one["state"] for one in json.loads(capsys.readouterr().out)} == {3: "good", 6: "good"}
    with KeyFolder.load("ada").given(newest_good(Store.open("store"))[0].seal) as given:
        assert {one.spans for one in given.entries} == {((0, 2),), ((2, 4),)}


def test_decisions_and_serving_records_give_the_same_tokens_and_shares(expected: dict, capsys) -> None:
    def answer(*command: str) -> dict:
        assert main([*command, "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    assert answer("verify", "reports/lora")["steps"] == 6
    assert expected["served"].items() <= answer("verify", "reports/served")["served"].items()
    contributors = answer("shares", "reports/served")["contributors"]
    assert {one["name"]: one["share"] for one in contributors} == pytest.approx(expected["shares"])


def test_an_api_key_still_works_and_a_revoked_one_does_not(expected: dict) -> None:
    keys = KeyFile("api-keys.json")
    hashes = {name: key_hash(key) for name, key in expected["api_keys"].items()}
    assert {one.name: one.hash for one in keys.read()} == hashes
    assert keys.valid() == {hashes["alice"]: "alice"}


def test_its_token_shards_give_the_samples_of_the_conversations() -> None:
    source, shards = (initial_specs(resolved(f"data.source={name}"))[0].tokens() for name in ("chats.jsonl", "shards"))
    assert shards.fingerprint == source.fingerprint
    assert all(np.array_equal(shards.microbatch(step, 0), source.microbatch(step, 0)) for step in range(6))
