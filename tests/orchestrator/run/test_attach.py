"""Which command takes the place of a dead driver, and what is said meanwhile. A system test really attaches."""

import contextlib
import json
import socket
from dataclasses import replace
from types import SimpleNamespace

import pytest

from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.open_run import door_and_page as door
from orchestrator.open_run.public_page.health import read_summary
from orchestrator.run import attach, driver, starting
from orchestrator.run.ending.errors import AlreadyFinishedError
from orchestrator.run.ending.interrupts import INTERRUPTED
from orchestrator.run.local.active_runs import ActiveRun
from orchestrator.run.local.orphans import command_settings, orphaned_run
from orchestrator.run.local.ray_job import DESCRIPTION
from orchestrator.run.local.run_claim import claimed_run
from orchestrator.run.operate.status import missing_without_driver
from tessera.runs import job_exit_code
from tests.orchestrator.open_run.public_page.open_run import SETTINGS, OpenRun
from tests.orchestrator.run.test_driver import Participant, Scene, raises

LINE = ["train.steps=50", "checkpoint.url=s3://user:secret@lab/model"]


@pytest.fixture
def note(tmp_path, monkeypatch):
    """That of a dead driver, whose cluster answers."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with socket.create_server(("127.0.0.1", 0)) as cluster:
        address = f"127.0.0.1:{cluster.getsockname()[1]}"
        left = ActiveRun("night", address, "", 1, settings=command_settings(load(None, LINE)))
        assert "secret" not in left.write().read_text()
        yield left


@pytest.mark.parametrize(
    ("settings", "is_found"),
    [
        ([], True),
        (["run_id=night"], True),
        (["telemetry.wandb=disabled"], True),
        (["run_id=night", "train.steps=60"], True),
        (["train.steps=60"], False),
        (["run_id=day"], False),
        (["run_id=night", "faults=[kill stage-1/1 at step 3]"], False),
    ],
)
def test_a_command_finds_the_run_of_its_id_or_else_of_its_settings(note, settings, is_found):
    assert orphaned_run(load(None, [*LINE, *settings])) == (note if is_found else None)


def test_a_living_driver_is_not_replaced(note, tmp_path):
    config = load(None, [*LINE, "run_id=night"])
    with claimed_run(config, tmp_path):
        assert orphaned_run(config) is None


def test_other_settings_are_refused_by_name_and_ended_participants_are_no_obstacle(note, monkeypatch):
    actors = {"amber-bear": object()}
    monkeypatch.setattr(attach, "ray", SimpleNamespace(shutdown=lambda: None))
    monkeypatch.setattr(attach, "RunConnection", lambda *_: SimpleNamespace(actors=lambda: actors))
    other = load(None, [*LINE, "run_id=night", "train.steps=60"])
    with pytest.raises(ConfigError, match=r"without its driver, but this command differs in train\.steps\..* stop"):
        attach.find_living_site(note, other, lambda address, source: None)
    actors.clear()
    assert attach.find_living_site(note, other, lambda address, source: None) is None


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_driver_that_does_not_take_over_leaves_the_run_as_it_is(note, tmp_path, monkeypatch, is_interrupted):
    scene = Scene(tmp_path, monkeypatch)
    note = replace(note, run_id="x")
    path = note.write()
    settings = ["run_id=x", f"telemetry.output={tmp_path}", f"checkpoint.url={tmp_path}/store", "model.vocab_size=256"]
    running = load(
        None, [*settings, "telemetry.wandb=disabled", *["telemetry.eval_tasks=[/absent.jsonl]"] * (not is_interrupted)]
    )
    monkeypatch.setattr(driver, "RunMonitor", raises(KeyboardInterrupt()))
    monkeypatch.setattr(INTERRUPTED, "set", lambda: None)
    claim = tmp_path / "store" / "runs" / "x.json"
    claim.parent.mkdir(parents=True)
    claim.touch()
    participant = Participant()
    monkeypatch.setattr(starting, "find_living_site", lambda *_: attach.LivingSite(note, running, (participant,), None))
    assert scene.start() == (130 if is_interrupted else 1)
    assert not (participant.killed or participant.cleaned or participant.stops or scene.launched)
    assert path.exists() and claim.exists()
    assert not any(json.loads(report.read_text())["totals"]["outcome"] for report in tmp_path.rglob("report.json"))


def test_the_status_says_what_is_missing_and_how_it_comes_back():
    settings = ["layout.stages=2", "layout.reserved_stages=[-1]", "public.page=page", "telemetry.wandb=disabled"]
    said = missing_without_driver(load(None, settings), 130.0)
    assert "no driver for 2 min" in said and "public line, and the public page is not updated. Run the command" in said


@pytest.mark.parametrize(
    ("is_job", "has_signal", "code", "result"),
    [(True, False, 130, 0), (True, True, 130, 130), (True, False, 1, 1), (False, False, 130, 130)],
)
def test_only_a_stop_by_the_owner_is_a_successful_job(monkeypatch, is_job, has_signal, code, result):
    monkeypatch.setenv(DESCRIPTION, json.dumps({"metadata": {"job_submission_id": "night"}}) if is_job else "")
    monkeypatch.setattr(INTERRUPTED, "is_set", lambda: has_signal)
    assert job_exit_code(code) == result
    assert job_exit_code(code, run_continues=True) == code


@pytest.mark.parametrize(("is_job", "is_open"), [(True, True), (True, False), (False, True)])
def test_the_repeated_job_of_an_open_run_that_has_finished_succeeds(tmp_path, monkeypatch, is_job, is_open):
    scene = Scene(tmp_path, monkeypatch)
    monkeypatch.setenv(DESCRIPTION, json.dumps({"metadata": {"job_submission_id": "night"}}) if is_job else "")
    monkeypatch.setattr(starting, "resolve_checkpoint", raises(AlreadyFinishedError("It has finished.")))
    with contextlib.closing(OpenRun(tmp_path)) as run:
        run.train(2)
        run.publish()
        monkeypatch.setattr(door, "owner_folder_at", lambda site, run_id: tmp_path / "owner")
        settings = ["run_id=open", *SETTINGS, f"public.page={run.page}"] if is_open else []
        if is_job and is_open:
            assert scene.start(*settings) == 0
        else:
            with pytest.raises(ConfigError, match="has finished"):
                scene.start(*settings)
    assert read_summary(str(run.page)).state == ("finished" if is_job and is_open else "training")
