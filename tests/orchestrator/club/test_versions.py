"""A finished club trains on. The club is that of the last release, and its commands run up to their participants."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import pytest

from actors.interface.serve_config import PublishedCheckpoint
from actors.participant.storage.stable_storage import StableStorage
from checkpoint.load import load_manifest
from orchestrator.club.folder.club_folder import ClubFolder, checkpoint_place
from orchestrator.club.folder.settings import DEFAULTS
from orchestrator.club.folder.stored_state import StoredState, mark_damaged
from orchestrator.club.folder.version_results import checkpoint_of, host_standing
from orchestrator.club.formats.versions import Phase, Version, VersionState
from orchestrator.club.versions.shared_tokens import shared_data, shared_files
from orchestrator.club.versions.version_data import (
    empty_data_folder,
    keep_data,
    name_validation,
    validation_of,
    with_club_validation,
)
from orchestrator.config.loading import config_hash, load
from orchestrator.config.run_config import ConfigError
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.testing.stub_crypto import StubCrypto
from orchestrator.trustees.stored_runs import StoredRuns
from sharding.plan.lr_schedule import learning_rate
from tessera.own_parts import prepared
from tests.orchestrator.club.homes import write_chats
from tests.orchestrator.club.test_life import notice
from tests.releases.clubs import site_folder
from tests.worlds.runtime.club import ClubWorld, club_spec
from tests.worlds.trace import Trace

pytestmark = [pytest.mark.connected, pytest.mark.slow]
LAST = "t0000-c0000000040"


def begin(homes, config):
    """Leave the mark of the host's first vote."""
    folder = site_folder(homes.folders["Olga"]) / "Olga"
    StableStorage(folder, "club", "Olga", print, config.checkpoint.first_timeline).begin()


def samples(config):
    tokens = OpenTokens(config.data, config.train)()
    return tokens.fingerprint, tokens.microbatch(0, 0).tolist()


def test_the_next_version_has_the_same_stages_a_new_schedule_and_an_answering_parent(finished):
    before = ClubFolder.find("club").notice
    write_chats(finished.folders["Olga"] / "more.jsonl", range(30))
    settings = "data.source=more.jsonl", "train.steps=20", "optimizer.lr=0.002", "optimizer.warmup_steps=4"
    config, notices = finished.gather(*settings, continues=True)

    stored, same = notices
    assert stored == same and stored.phase is Phase.TRAINING and set(stored.founders) == set(before.founders)
    assert stored.first_timeline > before.first_timeline and config.checkpoint.resumed.folder == LAST
    assert config.checkpoint.trustees == before.settings["checkpoint.trustees"]
    rates = [learning_rate(config.optimizer, step, config.train.steps) for step in (40, 43, 59)]
    assert config.total_steps == 60 and rates == pytest.approx([0.0005, 0.002, 0.0002])
    assert PublishedCheckpoint.parse(config.serve.published).id.folder == LAST and config.checkpoint.pinned == [LAST]
    assert (
        "Version 2 trains 20 steps on from version 1, with new data (more.jsonl), optimizer.lr=0.002" in finished.said()
    )
    guest = finished.guest("Ada").config(stored)
    assert config_hash(guest) == config_hash(config) and guest.checkpoint.pinned == [LAST]

    finished.at("Olga")
    begin(finished, config)
    write_chats(finished.folders["Olga"] / "more.jsonl", [99])
    shutil.rmtree(finished.folders["Olga"] / ".cache")
    for again in (finished.start_host(*settings, continues=True), finished.start_host()):
        assert config_hash(again) == config_hash(config) and samples(again) == samples(config)
    assert "the next version will take them" in finished.said()
    with pytest.raises(ConfigError, match="--abandon"):
        finished.start_host("train.steps=5", continues=True)


def test_a_club_trains_on_although_it_has_stored_other_templates_for_exports(finished):
    stored = list(site_folder(finished.folders["Olga"]).rglob("tokenizer_config.json"))
    assert stored
    for file in stored:
        file.write_text(json.dumps(json.loads(file.read_text()) | {"further_chat_templates": {"rag": "{{ 1 }}"}}))
    config, _ = finished.gather("train.steps=20", continues=True)
    assert config.total_steps == 60


def test_more_epochs_of_the_same_data_go_on_after_the_last_sample(finished):
    config, _ = finished.gather("train.epochs=1", "train.seq_len=auto", continues=True)
    assert config.total_steps == 40 + 8 and "train.seq_len=" not in finished.said().rpartition("Version 2 trains")[2]
    assert config.checkpoint.first_sample == 40 * 8 and "the same data" in finished.said()


def test_a_first_validation_file_keeps_the_place_in_the_data(finished, tmp_path):
    home = finished.at("Olga")
    before = resolve_data(prepared(load("club.yaml", [], defaults=DEFAULTS)))
    write_chats(home / "held.jsonl", range(100, 110))
    config, notices = finished.gather("data.validation=held.jsonl", "train.steps=20", continues=True)
    assert "data.earlier_holdout" in notices[0].settings
    assert config.checkpoint.first_sample == 40 * 8
    assert samples(config)[1] == samples(before)[1]
    guest = finished.guest("Ada").config(notices[0])
    assert config_hash(guest) == config_hash(config)
    for name, file in shared_files(config.data).items():
        (tmp_path / name).write_bytes(file if isinstance(file, bytes) else file.read_bytes())
    assert b"earlier_holdout" in (tmp_path / "tokens.json").read_bytes()
    assert samples(replace(guest, data=shared_data(tmp_path))) == samples(config)

    finished.at("Olga")
    begin(finished, config)
    assert samples(finished.start_host()) == samples(config)


def test_pairs_are_scored_by_the_last_version(finished):
    pairs = ({"prompt": f"Baker {n}?", "chosen": "Yes.", "rejected": "No."} for n in range(24))
    (finished.folders["Olga"] / "pairs.jsonl").write_text("\n".join(map(json.dumps, pairs)))
    config, _ = finished.gather("data.source=pairs.jsonl", "train.objective=dpo", "train.steps=4", continues=True)
    (scoring,) = config.codec_steps.scoring
    assert scoring.start == 40 and config.total_steps == 44 + len(scoring)
    assert ClubFolder.find("club").notice.versions[-1].validation.startswith("pairs")


@pytest.mark.parametrize(
    ("setting", "named"),
    [
        ("model.lora_rank=4", "model.lora_rank=2"),
        ("layout.stages=2", "layout.stages"),
        ("checkpoint.threshold=3", "checkpoint.threshold"),
        ("train.seq_len=32", "Set it to 64"),
        ("data.tokenizer=bytes", "tokenizer"),
        ("data.source=missing.jsonl", "missing.jsonl"),
    ],
)
def test_what_may_not_change_gets_one_sentence_and_the_club_serves_as_before(finished, setting, named):
    before = config_hash(finished.start_host())
    with pytest.raises(ValueError, match=named) as refusal:
        finished.start_host(setting, continues=True)
    assert "\n" not in str(refusal.value) and "checkpoint.resume" not in str(refusal.value)
    assert config_hash(finished.start_host()) == before


def test_other_settings_without_continue_name_it(finished):
    with pytest.raises(ConfigError, match=r"train\.steps=40.*--continue"):
        finished.start_host("train.steps=80")


def test_a_training_of_the_last_release_goes_on_when_its_file_changes(under_way):
    config = under_way.start_host()
    (under_way.folders["Olga"] / "chats.jsonl").unlink()
    assert samples(under_way.start_host()) == samples(config)


def test_a_host_without_a_copy_of_changed_data_is_told_to_put_them_back(under_way):
    write_chats(under_way.folders["Olga"] / "chats.jsonl", [1])
    with pytest.raises(ConfigError, match="put them back"):
        under_way.start_host()


@pytest.mark.parametrize("later", [range(100, 110), range(70)], ids=["other data", "more data"])
def test_later_versions_validate_on_the_first_set_and_never_train_on_it(finished, tmp_path, later):
    def resolved(name, numbers, version):
        write_chats(finished.folders["Olga"] / name, numbers)
        config = prepared(load("club.yaml", [f"data.source={name}"], defaults=DEFAULTS))
        kept = empty_data_folder(tmp_path, version)
        config = keep_data(resolve_data(with_club_validation(config, tmp_path, kept)), tmp_path, kept)
        return config, name_validation(config, tmp_path, version)

    first, name = resolved("first.jsonl", range(60), 1)
    second, same = resolved("second.jsonl", later, 2)
    rows = validation_of(first).rows
    assert same == name and validation_of(second).rows == rows and len(rows) == 2
    tokens = OpenTokens(second.data, second.train)()
    trained = {tuple(tokens.train_sample(number)) for number in range(200)}
    assert len(trained) == len(later) - 3 * (0 in later)
    assert not any(np.array_equal(one[: len(row)], row) for one in trained for row in rows)


def test_a_damaged_version_falls_back_to_its_earlier_checkpoint_until_the_host_tries_it_again(finished):
    mark_damaged(site_folder(finished.folders["Olga"]), LAST)
    config, _ = finished.gather()
    assert config.serve.only and config.checkpoint.resumed.commit == 30 and LAST in config.checkpoint.pinned
    assert "tessera host --serve 1" in finished.said()
    begin(finished, config)
    assert finished.start_host().checkpoint.resumed.commit == 30
    assert finished.gather(serves=1)[0].checkpoint.resumed.commit == 40


@pytest.mark.parametrize(("last_loss", "patience", "steps"), [(6.0, 0, 4), (0.5, 1, 40)], ids=["diverged", "early"])
def test_a_training_with_an_unusual_end_is_served_by_its_best_good_checkpoint(last_loss, patience, steps):
    spec = club_spec(2, steps)
    train = replace(spec.train, num_microbatches=1, validate_every=2, validation_microbatches=1, patience=patience)
    optimizer = replace(spec.optimizer, lr=0.0) if patience else spec.optimizer  # the loss then never falls
    spec = replace(spec, train=train, optimizer=optimizer, checkpoint=replace(spec.checkpoint, interval=2))
    with (
        patch("actors.participant.checkpoints.loss_at", lambda records, commit: last_loss if commit == 4 else 0.5),
        ClubWorld(0, (1, 1), spec, compute_s=1.0, trace=Trace()) as world,
    ):
        world.until(lambda: world.newest and world.newest.finished, 300)
        runs = StoredRuns(world.store(world.named("s0r0")), StubCrypto(world._secrets, ""))
        standing = host_standing(StoredState(notice(0, Version(1))), runs, steps)
        assert world.step < 40 and standing.has_finished
        (version,) = standing.versions
        assert version.state is VersionState.FINISHED and checkpoint_of(version).commit == 2
        assert version.manifest == load_manifest(runs.store, checkpoint_of(version)).digest


def test_a_guest_lists_verifies_and_pays_a_version_without_any_report(finished, capsys):
    shutil.rmtree(finished.at("Ada") / "outputs")
    (version,) = json.loads(finished.run(capsys, "versions", "--json"))
    assert version["answers"] and version["steps"] == 40 and version["loss"] < version["first_loss"]
    assert f"{version['loss']:.4f}" in finished.run(capsys, "versions")
    assert json.loads(finished.run(capsys, "verify", "club", "--version", "1", "--json"))["steps"] == 40
    assert "steps 1 to 40" in finished.run(capsys, "shares", "club")
    assert checkpoint_place("club", 0, None) == checkpoint_place("club", 1, None) != checkpoint_place("club", 0, 30)
    for command in (["export", "club", "model-2"], ["verify", "club"], ["shares", "club"]):
        assert "no version 2" in finished.run(capsys, *command, "--version", "2", code=2)
