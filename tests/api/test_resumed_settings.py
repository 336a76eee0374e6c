"""Every training keeps its model, and a resume takes the settings that the user does not name from its checkpoint."""

import dataclasses
import json
import shutil
from pathlib import Path

import pytest
import yaml

import tessera
from actors.participant.storage.state_dir import owner_folder
from actors.transport.security.identity import Owner
from checkpoint.format.manifest import parse_manifest
from orchestrator.run.local.orphans import command_settings
from orchestrator.run.preparation.continued_config import load_for
from tessera import ConfigError, StopRun
from tessera.testing import simulate

OWN = {
    "model": {"hidden_size": 16, "num_layers": 2, "num_heads": 2, "num_kv_heads": 1, "intermediate_size": 16},
    "layout": {"stages": 2, "replicas": 1, "max_model_share": 0.9},
    "train": {"steps": 3, "seq_len": 8, "num_microbatches": 2, "microbatch_size": 1, "validate_every": 0, "seed": 5},
    "optimizer": {"lr": 0.0001, "schedule": "constant", "warmup_steps": 0},
    "data": {"source": "far/away/texts", "field": "body"},
}


@pytest.fixture(autouse=True)
def _own_folder(tmp_path, monkeypatch):
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    write_texts("far/away/texts", "sum")


def write_texts(folder, word):
    Path(folder).mkdir(parents=True, exist_ok=True)
    rows = (json.dumps({"body": f"The {word} of {n} and {n * n} is {n + n * n}."}) for n in range(200))
    Path(folder, "a.jsonl").write_text("\n".join(rows))


def settings_of(result):
    return json.loads((result.folder / "report.json").read_text())["config"]


def resumed(first, *arguments):
    return simulate({"checkpoint.resume": str(first.checkpoint), "train.steps": 6}, list(arguments))


def test_a_resume_and_more_steps_alone_continue_the_run_and_keep_its_model(tmp_path, monkeypatch):
    whole = simulate(OWN, ["train.steps=6"])
    first = simulate(OWN)
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    second = resumed(first)
    assert first.losses + second.losses == whole.losses
    assert second.checkpoint != first.checkpoint and (tessera.export(second, "model") / "model.safetensors").exists()
    assert str(tmp_path) not in next(Path(second.checkpoint).glob("t*/manifest.json")).read_text()


def test_a_named_setting_wins_and_takes_along_what_belonged_to_the_old_value():
    first = simulate(OWN, ["layout.layers_per_stage=[1,1]"])
    write_texts("new", "total")
    second = resumed(first, "optimizer.lr=0.0002", "data.source=new", "layout.stages=1")
    config = settings_of(second)
    assert (config["optimizer"]["lr"], config["optimizer"]["schedule"]) == (0.0002, "constant")
    assert (config["data"]["source"], config["data"]["field"], config["train"]["seed"]) == (".../new", "body", 5)


def test_data_that_have_moved_are_found_nearby_or_asked_for(tmp_path):
    first = simulate(OWN)
    shutil.move("far/away/texts", tmp_path / "hidden")
    with pytest.raises(ConfigError, match=r"data.source=\.\.\./texts, which was not found on this machine"):
        resumed(first)
    write_texts("texts", "other")
    with pytest.raises(ConfigError, match="is not the data that the checkpoint was trained on"):
        resumed(first)
    write_texts("texts", "sum")
    assert resumed(first).losses == resumed(first, f"data.source={tmp_path / 'hidden'}").losses


def test_the_same_folder_of_another_job_is_found(tmp_path, monkeypatch):
    first = simulate(OWN, [f"telemetry.output={tmp_path / 'out'}"])
    shutil.move(tmp_path / "work", tmp_path / "job")
    monkeypatch.chdir(tmp_path / "job")
    assert settings_of(resumed(first))["data"]["fingerprint"] == settings_of(first)["data"]["fingerprint"]


def test_a_learned_tokenizer_stays_with_other_data():
    first = simulate(OWN, ["data.tokenizer=bpe", "data.vocab_size=270"])
    write_texts("new", "total")
    second = resumed(first, "data.source=new")
    assert settings_of(second)["data"]["tokenizer_hash"] == settings_of(first)["data"]["tokenizer_hash"]


def test_a_checkpoint_brings_no_faults_callbacks_or_uploads():
    first = simulate(OWN, ["layout.replicas=2", "emulate.delay_ms=5"], faults="kill stage-0/1 at step 1")
    manifest = next(Path(first.checkpoint).glob("t*/manifest.json"))
    assert yaml.safe_load(json.loads(manifest.read_text())["config"])["faults"]
    config = tessera.load_config({"checkpoint.resume": str(first.checkpoint)})
    assert (config["faults"], config["emulate"]["delay_ms"], config["layout"]["replicas"]) == ([], 0, 2)


def test_a_simulation_does_not_depend_on_one_that_was_stopped():
    def stop(step):
        raise StopRun

    first, second = (simulate(OWN, ["train.steps=9"], callbacks=stop) for _ in range(2))
    assert first.losses == second.losses and first.checkpoint != second.checkpoint


def test_a_line_that_starts_and_continues_is_the_same_command_once_it_has_a_checkpoint():
    line = ["checkpoint.url=kept", "checkpoint.resume=kept"]

    def known_as(*arguments):
        return command_settings(load_for("train", None, [*line, *arguments], layers=[OWN]))

    before = known_as()
    simulate(OWN, line)
    assert known_as() == before != known_as("optimizer.beta1=0.5")


def test_keep_model_is_ignored_with_one_sentence():
    with pytest.warns(UserWarning, match="Remove checkpoint.keep_model, which is ignored: every training keeps"):
        assert simulate(OWN, ["checkpoint.keep_model=false"]).checkpoint


def test_only_the_owner_of_an_open_run_takes_over_its_door(monkeypatch):
    first = simulate(OWN)
    (path,) = Path(first.checkpoint).glob("t*/manifest.json")
    manifest = parse_manifest(path.read_bytes())
    saved = yaml.safe_load(manifest.config)
    saved["layout"]["reserved_stages"] = [-1]
    saved["public"]["page"] = "s3://theirs/page"
    path.write_bytes(dataclasses.replace(manifest, config=yaml.safe_dump(saved)).to_bytes())

    def door():
        config = load_for("train", None, [f"checkpoint.resume={first.checkpoint}"])
        return config.layout.reserved_stages, config.public.page

    assert door() == ([], "")
    Owner.load_or_create(owner_folder(manifest.run))
    assert door() == ([-1], "s3://theirs/page")
    monkeypatch.setattr("sharding.extensions._modules", lambda package, module: ())
    assert door() == ([], "")  # without the extension, the training goes on as a closed run
