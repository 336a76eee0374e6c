"""TensorBoard's own reader and a real MLflow return what the run has logged, however it was interrupted."""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import sys
import threading
from dataclasses import replace

import fsspec
import pytest

from actors.interface.status import Event
from orchestrator.config.loading import load
from orchestrator.config.paths import with_absolute_paths
from orchestrator.environment.output.console import PlainConsole
from orchestrator.telemetry.config import TelemetryConfig
from orchestrator.telemetry.sinks import tracker
from orchestrator.telemetry.telemetry import Telemetry
from orchestrator.trackers import tensorboard_sink, tracker_checks
from orchestrator.trackers.mlflow_sink import MlflowSink
from orchestrator.trackers.tensorboard_sink import TensorBoardSink
from tests.orchestrator.telemetry import runs
from tests.orchestrator.telemetry.test_wandb_steps import write
from tests.trackers import mlflow_client, mlflow_curves, tensorboard_curves

RECORDS = [replace(record, loss=float(record.step)) for record in runs.commits(12, []) if record.tokens]
OTHERS = [replace(record, loss=record.loss + 0.5, era=1) for record in RECORDS]
"""The same steps after a rollback."""


class Board:
    def __init__(self, folder):
        self.place = folder / "board"

    def open(self, folder, config):
        return TensorBoardSink(str(self.place), folder.name, folder, config)

    def curves(self):
        return list(tensorboard_curves(self.place).values())


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """One for all tests, since its tables take seconds."""
    return tmp_path_factory.mktemp("mlflow")


class Flow:
    def __init__(self, store, experiment):
        self.store = store
        self.experiment = experiment

    def open(self, folder, config):
        return MlflowSink(str(self.store), self.experiment, folder.name, folder, config)

    def curves(self):
        return mlflow_curves(self.store, self.experiment)


@pytest.fixture(params=["tensorboard", "mlflow"])
def kind(request, tmp_path):
    if request.param == "tensorboard":
        return Board(tmp_path)
    return Flow(request.getfixturevalue("store"), tmp_path.name)


def start(kind, folder, records, *, unheard=(), events=(), outcome="finished", **config):
    """One start, whose command hears of `records`. Only the journal gets the `unheard` ones, which follow them."""
    sink = kind.open(folder, {"checkpoint": {"url": "ck"}} | config)
    write(folder, [*records, *unheard], resume=False)
    for record in records:
        sink.commit(record)
    for event in events:
        sink.event(event)
    sink.close(outcome)


def losses(records):
    return [(record.step, record.loss) for record in records]


def evaluated(commit, value):
    figures = [{"task": "mine", "metric": "acc", "value": value}]
    return Event(0.0, "", "evaluation", "", name="Evaluated", data={"commit": commit, "figures": figures})


@pytest.mark.parametrize("loses_reports", [False, True])
@pytest.mark.slow
def test_a_resume_continues_the_run_and_replaces_the_steps_that_it_repeats(kind, tmp_path, loses_reports):
    start(kind, tmp_path / "out/a", RECORDS[:7], optimizer={"lr": 1.0})
    if loses_reports:
        shutil.rmtree(tmp_path / "out")
    start(kind, tmp_path / "out/a", OTHERS[4:9], optimizer={"lr": 0.5})
    (curves,) = kind.curves()
    assert curves["loss"] == losses([*RECORDS[:4], *OTHERS[4:9]])


@pytest.mark.slow
def test_a_new_training_with_the_same_name_gets_a_run_of_its_own(kind, tmp_path):
    start(kind, tmp_path / "a", RECORDS[:5])
    start(kind, tmp_path / "b", [], outcome="failed", checkpoint={"url": "another"})
    start(kind, tmp_path / "a", OTHERS[:2])
    start(kind, tmp_path / "a", OTHERS[2:3])
    assert [curves["loss"] for curves in kind.curves()] == [losses(RECORDS[:5]), losses(OTHERS[:3])]


@pytest.mark.parametrize("heard", [1, 8, 12])
@pytest.mark.slow
def test_a_rollback_leaves_the_steps_that_count_also_if_nobody_has_watched_it(kind, tmp_path, heard):
    records = [*RECORDS[:6], *OTHERS[3:9]]
    start(kind, tmp_path / "a", records[:heard], unheard=records[heard:])
    (curves,) = kind.curves()
    assert curves["loss"] == losses([*RECORDS[:3], *OTHERS[3:9]])
    assert curves["tokens_so_far"] == [(step, (step + 1) * RECORDS[0].tokens) for step in range(9)]


@pytest.mark.slow
def test_a_resume_keeps_the_evaluation_of_its_checkpoint(kind, tmp_path):
    start(kind, tmp_path / "a", RECORDS[:6], events=[evaluated(4, 0.25)])
    start(kind, tmp_path / "a", RECORDS[4:6])
    assert kind.curves()[0]["eval/mine/acc"] == [(4, 0.25)]


@pytest.mark.slow
def test_a_tracker_that_is_turned_on_at_a_resume_gets_the_earlier_steps(kind, tmp_path):
    write(tmp_path / "a", RECORDS[:4], resume=False)
    start(kind, tmp_path / "a", RECORDS[4:6])
    assert kind.curves()[0]["loss"] == losses(RECORDS[:6])


@pytest.mark.slow
def test_after_a_failure_no_step_is_missing(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(tracker, "RETRY_S", 0.0)
    sink = kind.open(tmp_path / "a", {})
    flush = sink._flush
    has_recovered = threading.Event()
    errors = [OSError("the disk is full")] * 2

    def failing_flush():
        if errors:
            raise errors.pop()
        flush()
        has_recovered.set()

    sink._flush = failing_flush
    for record in RECORDS:
        sink.commit(record)
    assert has_recovered.wait(120)
    sink.close("finished")
    assert [curves["loss"] for curves in kind.curves()] == [losses(RECORDS)]


def test_trackers_that_hang_cost_no_step_and_are_named(tmp_path, monkeypatch):
    release = threading.Event()

    def hang(sink, earlier):
        release.wait()
        raise OSError("too late")

    monkeypatch.setattr(TensorBoardSink, "_connect", hang)
    monkeypatch.setattr(MlflowSink, "_connect", hang)
    monkeypatch.setattr(tracker, "SLOW_CLOSE_S", 0.05)
    monkeypatch.setattr(tracker, "MAX_QUEUED_STEPS", 2)
    places = {"tensorboard": str(tmp_path / "board"), "mlflow": str(tmp_path / "store")}
    config = TelemetryConfig(progress="lines", ray_metrics=False, live_page=False, wandb="disabled", **places)
    terminal = io.StringIO()
    options = {"run_id": "a", "folder": tmp_path / "a", "resolved_config": {}, "command": "", "total_steps": 12}
    telemetry = Telemetry.open(config, console=PlainConsole(file=terminal), **options)
    for record in RECORDS:
        telemetry.commit(record)
    telemetry.finish("finished")
    release.set()
    assert len((tmp_path / "a/metrics.jsonl").read_text().splitlines()) == len(RECORDS)
    for name in ("TensorBoard", "MLflow"):
        assert f"{name} is disabled: it did not finish" in terminal.getvalue()


def test_tensorboard_writes_to_a_url_without_appending(tmp_path, monkeypatch):
    monkeypatch.setattr(tensorboard_sink, "MAX_FILE_BYTES", 1000)
    board = Board(tmp_path)
    board.place = f"memory://{tmp_path.name}"
    start(board, tmp_path / "a", RECORDS[:9])
    start(board, tmp_path / "a", OTHERS[7:])
    files = fsspec.filesystem("memory")
    files.get(f"/{tmp_path.name}", str(tmp_path / "copy"), recursive=True)
    files.rm(f"/{tmp_path.name}", recursive=True)
    assert len(list((tmp_path / "copy/a").iterdir())) > 2
    assert tensorboard_curves(tmp_path / "copy")["a"]["loss"] == losses([*RECORDS[:7], *OTHERS[7:]])


SECRETS = {
    "data": {"source": "https://ann:hunter2@example.org/text?signature=hunter2"},
    "telemetry": {"mlflow": "postgresql://db.example.org/runs?password=hunter2", "output": "/home/hunter2/outputs"},
    "model": {"pretrained": "sqlite:////home/hunter2/mlflow.db"},
}


@pytest.mark.slow
def test_the_logged_settings_have_no_secret(kind, tmp_path):
    start(kind, tmp_path / "a", RECORDS[:1], **SECRETS)
    place = kind.place if isinstance(kind, Board) else kind.store
    stored = b"".join(path.read_bytes() for path in place.rglob("*") if path.is_file())
    assert b"https://example.org/text" in stored
    assert b"hunter2" not in stored


@pytest.mark.slow
def test_mlflow_gets_the_outcome_the_changed_settings_and_names_that_it_would_refuse(store, tmp_path):
    flow = Flow(store, tmp_path.name)
    odd = replace(RECORDS[0], metrics=(("acc@1 (%)", 0.5), ("../up//", 2.0)))
    start(flow, tmp_path / "a", [odd], outcome="stopped", optimizer={"lr": 1.0})
    start(flow, tmp_path / "a", RECORDS[1:2], outcome="failed", optimizer={"lr": 0.5})
    client = mlflow_client(store)
    (run,) = client.search_runs([client.get_experiment_by_name(flow.experiment).experiment_id])
    assert (run.info.run_name, run.info.status) == ("a", "FAILED")
    assert (run.data.params["optimizer.lr"], run.data.tags["optimizer.lr"]) == ("1.0", "0.5")
    assert (run.data.metrics["acc_1 ___"], run.data.metrics["_/up/_/_"]) == (0.5, 2.0)

    client.delete_run(run.info.run_id)
    start(flow, tmp_path / "a", RECORDS[2:3])
    assert [curves["loss"] for curves in flow.curves()] == [losses(RECORDS[:3])]


WITHOUT_NETWORK = """
import sys
from pathlib import Path

def refuse(event, arguments):
    if event in ("socket.connect", "socket.getaddrinfo"):
        print("traffic:", arguments)
        raise OSError("no network")

sys.addaudithook(refuse)
from orchestrator.trackers.mlflow_sink import MlflowSink
from tests.orchestrator.telemetry import runs

sink = MlflowSink("store", "tessera", "a", Path("outputs/a"), {})
sink.commit(next(runs.commits(1, [])))
sink.close("finished")
from mlflow.telemetry import get_telemetry_client
assert get_telemetry_client() is None
"""


@pytest.mark.slow
def test_mlflow_in_a_folder_calls_nobody_prints_nothing_and_writes_nowhere_else(tmp_path):
    # MLflow keeps its telemetry off by itself where it sees the variables of pytest or of a CI.
    environment = {"PYTHONPATH": os.pathsep.join(sys.path), "HOME": str(tmp_path / "home")}
    command = [sys.executable, "-c", WITHOUT_NETWORK]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["outputs", "store"]


@pytest.mark.parametrize(
    ("setting", "missing", "words"),
    [
        ("tensorboard=board", "tensorboard", "install the extra `tensorboard`"),
        ("mlflow=http://127.0.0.1:5000", "mlflow", "install the extra `mlflow`"),
        ("mlflow=store", "sqlalchemy", "needs the package sqlalchemy"),
        ("mlflow=s3://bucket/runs", "", "neither a folder, nor a server"),
        ("mlflow=true", "", "must be a path"),
        ("tensorboard=true", "", "must be a path"),
        ("tensorboard=nowhere://board", "", "nowhere"),
        (f"tensorboard={__file__}/board", "", "not a folder"),
    ],
)
def test_a_tracker_that_cannot_work_is_refused_before_the_run(monkeypatch, setting, missing, words):
    monkeypatch.setattr(tracker_checks, "find_spec", lambda name: None if name == missing else name)
    with pytest.raises(ValueError, match=words):
        tracker_checks.check_trackers(load(None, [f"telemetry.{setting}"]).telemetry)


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        ("store", "{}/store"),
        ("sqlite:///runs.db", "sqlite:///{}/runs.db"),
        ("databricks", "databricks"),
        ("postgresql+psycopg://ann@db/runs", "postgresql+psycopg://ann@db/runs"),
    ],
)
def test_only_the_local_stores_of_mlflow_become_absolute(tmp_path, monkeypatch, given, meant):
    monkeypatch.chdir(tmp_path)
    telemetry = with_absolute_paths(load(None, [f"telemetry.mlflow={given}"])).telemetry
    tracker_checks.check_trackers(telemetry)
    assert telemetry.mlflow == meant.format(tmp_path)
