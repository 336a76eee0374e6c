"""What people pass on has neither their folders nor their credentials."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import pytest

from actors.interface.status import Event
from orchestrator.config.loading import as_dict, from_yaml, load
from orchestrator.environment.output.shareable import shareable
from orchestrator.run.participants.specs import initial_specs
from orchestrator.telemetry.report.report import Report


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ("/srv/my secret/a b.txt", ".../a b.txt"),
        ("file:///srv/secret/store/", ".../store"),
        ("~/secret/*.txt", ".../*.txt"),
        ("/home/ann", "~"),
        ("simplecache::/srv/secret/x.txt", "simplecache::.../x.txt"),
        ("https://ann:pa@ss@example.org/a/b.txt?token=secret", "https://example.org/a/b.txt"),
        ("s3://key:se/cr+et@bucket/run", "s3://bucket/run"),
        ("s3://bucket/run/part-?.txt", None),
        ("hf://datasets/org/name@main/a.txt", None),
        ("org/model", None),
        ("freeze stage-1/0 20s at step 9", None),
        (".../corpus.txt", None),
    ],
)
def test_a_setting_loses_its_folders_and_credentials(given: str, shown: str | None, monkeypatch) -> None:
    monkeypatch.setenv("HOME", "/home/ann")
    assert shareable({"a": [{"b": given}]}) == {"a": [{"b": shown or given}]}


def test_reports_and_manifests_name_no_folder(tmp_path: Path) -> None:
    base = "/srv/my secret, plans"
    keys = "data.source data.cache data.tokenizer telemetry.output checkpoint.url local.offload_dir mesh.rendezvous"
    settings = [*(f"{key}={base}/{key}" for key in keys.split()), "checkpoint.resume=s3://ann:secret@bucket/run"]
    config = load(None, ["run_id=run", "model.vocab_size=256", *settings])
    command = shlex.join(["tessera", "train", "--config", "/etc/a secret/run.yaml", *settings])
    report = Report("run", command, as_dict(config))
    detail = f"cannot write {base}/checkpoint.url/t0: '/var/secret/vote' is full, at 5 MB/s with stage-1/0"
    report.add_event(Event(1.0, "failed", "ann", detail, {"path": "/var/secret/vote"}))
    report.finish("failed", detail)
    report.write(tmp_path)
    shared = [path.read_text() for path in tmp_path.iterdir()] + [initial_specs(config)[0].shareable_config_text]
    assert len(shared) == 3 and not [text for text in shared if "secret" in text or "/srv" in text]
    written = json.loads((tmp_path / "report.json").read_text())
    assert written["totals"]["failure"] == "cannot write .../t0: '.../vote' is full, at 5 MB/s with stage-1/0"
    assert report.events()[0].detail == detail, "the terminal shows whole paths"


def test_prompts_and_texts_that_name_no_folder_stay_as_they_are() -> None:
    prompts = ["/no_think What is 1/2?", "What's in /etc/hosts and at https://example.org/?q=1"]
    settings = ["run_id=run", "model.vocab_size=256", f"telemetry.prompts={json.dumps(prompts)}"]
    config = load(None, [*settings, "data.cache=/srv/secret/cache"])
    report = Report("run", shlex.join(["tessera", *settings, "data.cache=/srv/secret/cache"]), as_dict(config))
    report.finish("failed", failure := "the chat template wants </think> before </s>, or /no_think")
    written = report.to_dict()
    assert written["totals"]["failure"] == failure
    assert written["command"] == shlex.join(["tessera", *settings, "data.cache=.../cache"])
    assert written["config"]["telemetry"]["prompts"] == prompts
    assert from_yaml(initial_specs(config)[0].shareable_config_text).telemetry.prompts == prompts
