"""All outputs together: each receives everything once, and none can stop a run."""

from __future__ import annotations

import errno
import io
import json
import logging
import os
import socket
import sys
import threading
import types
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from actors.interface.status import Event, MeshStatus, VoteStatus
from actors.run_events.base import Severity
from actors.run_events.driver import DataFound
from actors.steps.consensus.commit_record import CommitRecord, StepProfile
from checkpoint.storage.retry import RetryPolicy
from orchestrator.environment.output.console import PlainConsole
from orchestrator.environment.output.files import read_journal
from orchestrator.telemetry.config import TelemetryConfig
from orchestrator.telemetry.driver_outputs import add_driver_outputs
from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.sinks import ray_metrics, tracker, wandb_sink
from orchestrator.telemetry.sinks.base import OutputFailedError
from orchestrator.telemetry.telemetry import Telemetry
from tests.orchestrator.telemetry import runs

QUIET = TelemetryConfig(progress="lines", ray_metrics=False, wandb="disabled", live_page=False)


class RecordingSink:
    """Records its calls, and raises in one method if asked to."""

    def __init__(self, breaks: str = "") -> None:
        self.calls: list[str] = []
        self._breaks = breaks

    def _record(self, what: str) -> None:
        self.calls.append(what)
        if what == self._breaks:
            raise OSError("no room")

    def phase(self, text: str) -> None:
        self._record("phase")

    def commit(self, record: CommitRecord) -> None:
        self._record("commit")

    def status(self, status: MeshStatus) -> None:
        self._record("status")

    def event(self, event: Event) -> None:
        self._record("event")

    def incident(self, incident: Incident) -> None:
        self._record("incident")

    def close(self, outcome: str = "", failure: str = "") -> None:
        self._record("close")


def open_telemetry(folder: Path, config: TelemetryConfig = QUIET, **more: Any) -> Telemetry:
    return Telemetry.open(
        config,
        run_id="run-x",
        folder=folder,
        resolved_config={"a": 1},
        command="train",
        total_steps=3,
        console=PlainConsole(file=io.StringIO()),
        add_outputs=add_driver_outputs,
        **more,
    )


def play(telemetry: Telemetry, *, times: int = 1) -> None:
    members = runs.participants(4, 2)
    telemetry.phase("starting")
    for _ in range(times):
        telemetry.status(runs.status(members, 0, 3, (Event(runs.START, "joined", "ada", ""),)))
        for record in [*runs.commits(3, members), runs.closing(3)]:
            telemetry.commit(record)
        telemetry.event(Event(runs.START + 1, "lost", "ben", "x"))
    telemetry.finish("finished")


def report_of(folder: Path) -> dict[str, Any]:
    document: dict[str, Any] = json.loads((folder / "report.json").read_text())
    return document


@pytest.mark.parametrize(("losses", "told"), [((3, 2, 2.1, 2.3, 2.5, 2.9), 1), ((3, 2, 2.4, 2, 2.01, 2.02), 0)])
def test_the_data_and_a_rising_validation_loss_are_said_in_the_report(tmp_path: Path, losses: tuple, told: int) -> None:
    telemetry = open_telemetry(tmp_path)
    telemetry.report(DataFound(("Left out: <b>.txt",)))
    for record, loss in zip(runs.commits(6, runs.participants(2, 2)), losses, strict=True):
        telemetry.commit(replace(record, validation_loss=loss))
    telemetry.finish("finished")
    report = report_of(tmp_path)
    rising = "the validation loss keeps rising, from 2.0000 at commit 1 to 2.3000 at commit 3"
    assert sum(rising in incident["sentence"] for incident in report["incidents"]) == told
    assert report["data"] == ["Left out: <b>.txt"] and "Left out: &lt;b&gt;" in (tmp_path / "report.html").read_text()


def test_repeated_commits_and_events_reach_each_sink_once(tmp_path: Path) -> None:
    telemetry, listener = open_telemetry(tmp_path), RecordingSink()
    telemetry.add("listener", lambda: listener)
    play(telemetry, times=3)
    telemetry.finish("failed", "too late to count")
    assert listener.calls.count("commit") == 4
    assert listener.calls.count("event") == 2
    assert listener.calls.count("close") == 1
    assert [line["step"] for line in read_journal(tmp_path / "metrics.jsonl")] == [0, 1, 2, 3]
    assert report_of(tmp_path)["totals"]["outcome"] == "finished"


@pytest.mark.parametrize("breaks", ["phase", "commit", "status", "event", "close"])
def test_a_failing_sink_is_disabled_and_reported(tmp_path: Path, breaks: str, caplog: pytest.LogCaptureFixture) -> None:
    telemetry, good, bad = open_telemetry(tmp_path), RecordingSink(), RecordingSink(breaks)
    telemetry.add("bad", lambda: bad)
    telemetry.add("good", lambda: good)
    play(telemetry, times=2)
    assert bad.calls.count(breaks) <= 2, "once, and once more when it is closed"
    assert good.calls.count("commit") == 4
    report = report_of(tmp_path)
    assert [e["detail"] for e in report["events"] if e["kind"] == "telemetry"] == ["bad is disabled: OSError: no room"]
    assert len(report["steps"]) == 3
    assert len([r for r in caplog.records if r.levelno >= logging.WARNING]) == 1


def test_sinks_that_cannot_be_opened_do_not_affect_the_others(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The report folder is below a file, and the modes of progress and wandb are invalid."""
    (tmp_path / "file").write_text("")
    config = TelemetryConfig(progress="?", ray_metrics=False, wandb="?")
    telemetry, listener = open_telemetry(tmp_path / "file" / "below", config), RecordingSink()
    telemetry.add("listener", lambda: listener)
    play(telemetry)
    warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert sorted(line.split(" is disabled: ")[0] for line in warnings) == ["progress", "report", "wandb"]
    assert [listener.calls.count(what) for what in ("phase", "commit", "status", "event", "close")] == [1, 4, 1, 2, 1]
    assert list(tmp_path.iterdir()) == [tmp_path / "file"]


def test_a_sink_that_cannot_be_opened_is_named_in_the_report(tmp_path: Path) -> None:
    telemetry = open_telemetry(tmp_path, TelemetryConfig(progress="lines", ray_metrics=False, wandb="?"))
    play(telemetry)
    report = report_of(tmp_path)
    (event,) = [event for event in report["events"] if event["kind"] == "telemetry"]
    assert event["detail"].startswith("wandb is disabled: ")
    assert len(report["steps"]) == 3


def test_resuming_continues_the_journal(tmp_path: Path) -> None:
    members = runs.participants(4, 2)
    records = list(runs.commits(3, members))
    first = open_telemetry(tmp_path)
    first.commit(records[0])
    first.finish("stopped")
    second = open_telemetry(tmp_path, resume=True)
    for record in records:
        second.commit(record)
    second.finish("finished")
    assert report_of(tmp_path)["totals"]["steps"] == 3
    assert len(read_journal(tmp_path / "metrics.jsonl")) == 3


class FullDisk:
    """A file on a disk that has room for half of a line, and later for everything."""

    def __init__(self, file: Any) -> None:
        self._file, self.full = file, True
        self._room = 100

    def write(self, data: bytes) -> int:
        if self.full and not self._room:
            raise OSError(errno.ENOSPC, "No space left on device")
        written: int = self._file.write(bytes(data[: self._room] if self.full else data))
        self._room = 0
        return written

    def close(self) -> None:
        self._file.close()


def test_what_did_not_fit_on_a_full_disk_is_written_once_there_is_room(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    telemetry = open_telemetry(tmp_path)
    recorder: Any = telemetry._sinks["report"]
    journals = (recorder._journal, recorder._events)
    for journal in journals:
        journal._file = FullDisk(journal._file)
    records = list(runs.commits(4, runs.participants(4, 2)))
    for record in records[:3]:
        telemetry.commit(record)
    telemetry.event(Event(runs.START, "lost", "ben", "x"))
    assert [record.getMessage().split(":")[0] for record in caplog.records] == [
        "report cannot be written and is tried again"
    ]
    for journal in journals:
        journal._file.full = False
    telemetry.commit(records[3])
    assert [line["step"] for line in read_journal(tmp_path / "metrics.jsonl")] == [0, 1, 2, 3]
    telemetry.finish("finished")
    assert [line["kind"] for line in read_journal(tmp_path / "events.jsonl")] == ["telemetry", "lost"]
    assert telemetry.report_problem == ""
    assert len(report_of(tmp_path)["steps"]) == 4


@pytest.mark.parametrize(("failures", "problem"), [(2, ""), (99, "[Errno 28] No space left on device")])
def test_the_last_report_is_tried_several_times(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failures: int, problem: str
) -> None:
    telemetry, waits = open_telemetry(tmp_path), list[float]()
    recorder: Any = telemetry._sinks["report"]
    recorder._retry = RetryPolicy(sleep=waits.append)
    sync = os.fsync

    def full(handle: int) -> None:
        if len(waits) < failures:
            raise OSError(errno.ENOSPC, "No space left on device")
        sync(handle)

    monkeypatch.setattr(os, "fsync", full)
    telemetry.finish("finished")
    assert telemetry.report_problem == problem
    assert (tmp_path / "report.html").exists() is not bool(problem)
    assert len(waits) == min(failures, RetryPolicy.max_attempts - 1)


# Ray metrics


class FakeMetric:
    """Stands for Gauge and Counter; checks tags as Ray does."""

    def __init__(self, values: dict[tuple[str, str], float], name: str, description: str, tag_keys: tuple[str, ...]):
        self._values, self._name, self._keys = values, name, set(tag_keys)

    def _at(self, tags: dict[str, str]) -> tuple[str, str]:
        assert set(tags) == self._keys
        return self._name, ",".join(f"{key}={tags[key]}" for key in sorted(tags) if key != "run")

    def set(self, value: float, tags: dict[str, str]) -> None:
        self._values[self._at(tags)] = value

    def inc(self, value: float, tags: dict[str, str]) -> None:
        assert value > 0
        self._values[self._at(tags)] = self._values.get(self._at(tags), 0) + value


def test_ray_metrics_have_tags(monkeypatch: pytest.MonkeyPatch) -> None:
    values: dict[tuple[str, str], float] = {}

    def make(name: str, description: str, tag_keys: tuple[str, ...]) -> FakeMetric:
        return FakeMetric(values, name, description, tag_keys)

    fake: Any = types.ModuleType("ray.util")
    fake.metrics = types.SimpleNamespace(Gauge=make, Counter=make)
    monkeypatch.setitem(sys.modules, "ray.util", fake)
    monkeypatch.setattr(ray_metrics, "_ray_runs", lambda: True)
    members = runs.participants(4, 2, dead=1)
    sink = ray_metrics.RayMetrics("run-x")
    votes = tuple(VoteStatus(member.name, member.name, 1, "dead" * (member.state == "dead")) for member in members)
    sink.status(replace(runs.status(members, 0, 3), votes=votes, quorum=3))
    profile = StepProfile(seconds=4.0, forward=1.0, peers=2.0, flops=8e9, peak_flops=4e9, peak_memory=7)
    measured = {"profiles": {"ada": profile, "Zoë_Müller": profile}, "dropped_tokens": 5, "max_attention_logit": 12.5}
    records = [replace(record, **measured, metrics=(("size", 0.5),)) for record in runs.commits(3, members)]
    for record in [*records, runs.closing(3)]:
        sink.commit(record)
    assert {name for name, _ in values} == set(ray_metrics.GAUGES) | set(ray_metrics.COUNTERS)
    assert all(tags.isascii() for _, tags in values), "Ray raises for any other letter"
    assert values["tessera_max_attention_logit", ""] == 12.5
    assert values["tessera_metric", "metric=size"] == 0.5
    assert values["tessera_learning_rate", ""] == records[-1].lr, "the closing record has no rate"
    assert values["tessera_dropped_tokens_total", ""] == 15
    assert values["tessera_tokens_total", ""] == sum(r.tokens for r in records)
    assert values["tessera_boundary_bytes_total", "boundary=0"] == sum(r.boundary_bytes[0] for r in records) + 900
    assert values["tessera_participants", "stage=1"] == 1
    assert values["tessera_model_share", "participant=dora,stage=1"] == 0
    assert values["tessera_validation_loss", ""] == 1.47
    ada = "participant=ada,stage=0"
    shares = {name: values["tessera_time_share", f"activity={name},{ada}"] for name in ("forward", "peers", "idle")}
    assert shares == {"forward": 0.25, "peers": 0.5, "idle": 0.25}
    assert (values["tessera_flops_per_second", ada], values["tessera_mfu", ada]) == (2e9, 0.5)
    assert (values["tessera_lost_votes", ""], values["tessera_spare_votes", ""]) == (1, 0)
    seven = tuple(VoteStatus(name, name, 1, "") for name in "abcdefg")
    sink.status(replace(runs.status(members, 0, 3), votes=seven, quorum=5))
    assert values["tessera_spare_votes", ""] == 2, "a quorum that allows for a liar is more than a majority"


def test_ray_metrics_do_nothing_without_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "ray", raising=False)
    sink = ray_metrics.RayMetrics("run-x")
    sink.status(runs.status(runs.participants(2, 2), 0, 3))
    sink.commit(next(runs.commits(1, [])))
    assert "ray" not in sys.modules


@pytest.mark.parametrize("breaks", ["commit", "close"])
@pytest.mark.parametrize("name", ["progress", "another"])
def test_the_terminal_says_once_that_an_output_has_failed(tmp_path: Path, name: str, breaks: str) -> None:
    terminal = io.StringIO()
    options = {"run_id": "x", "folder": tmp_path, "resolved_config": {}, "command": "", "total_steps": 3}
    telemetry = Telemetry.open(QUIET, console=PlainConsole(file=terminal), **options)
    telemetry.add(name, lambda: RecordingSink(breaks))
    play(telemetry)
    assert terminal.getvalue().count(f"! {name} is disabled: OSError: no room") == 1


# wandb


def fake_wandb(monkeypatch: pytest.MonkeyPatch, init: Callable[..., Any]) -> None:
    module: Any = types.ModuleType("wandb")
    module.Settings = lambda **_: None
    module.init = init
    monkeypatch.setitem(sys.modules, "wandb", module)


def test_the_run_does_not_wait_for_a_wandb_that_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    release = threading.Event()
    fake_wandb(monkeypatch, lambda **_: release.wait())
    monkeypatch.setattr(tracker, "SLOW_CLOSE_S", 0.05)
    monkeypatch.setattr(tracker, "MAX_QUEUED_STEPS", 2)
    sink = wandb_sink.WandbSink("online", "tessera", "run-x", tmp_path, {})
    for record in runs.commits(5, []):
        sink.commit(record)
    with pytest.raises(OutputFailedError, match="did not finish"):
        sink.close("finished")
    release.set()
    sink._thread.join(5)


@pytest.mark.slow
@pytest.mark.parametrize("error", [ValueError("no key"), SystemExit(1), KeyboardInterrupt()])
def test_a_wandb_that_raises_is_one_log_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, error: BaseException
) -> None:
    def init(**_: Any) -> None:
        raise error

    fake_wandb(monkeypatch, init)
    telemetry = open_telemetry(tmp_path, TelemetryConfig(progress="lines", ray_metrics=False, wandb="online"))
    play(telemetry)
    assert caplog.text.count("wandb is disabled") == 1
    assert report_of(tmp_path)["totals"]["outcome"] == "finished"


@pytest.mark.slow
def test_wandb_offline_needs_no_network_key_or_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    pytest.importorskip("wandb")
    connect = socket.socket.connect

    def local_only(self: socket.socket, address: Any) -> None:
        if isinstance(address, tuple) and address[0] not in ("127.0.0.1", "::1", "localhost"):
            raise AssertionError(f"connects to {address}")
        connect(self, address)

    monkeypatch.setattr(socket.socket, "connect", local_only)
    monkeypatch.delenv("WANDB_API_KEY", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    monkeypatch.setattr(tracker, "CLOSE_S", 30.0)
    monkeypatch.setitem(sys.modules, "openai", sys.modules.get("openai", ModuleType("openai")))
    run = tmp_path / "run"
    play(open_telemetry(run, TelemetryConfig(progress="lines", ray_metrics=False, wandb="offline")))
    assert [record.message for record in caplog.records if record.name == wandb_sink.log.name] == []
    assert list((run / "wandb").glob("offline-run-*/run-*.wandb"))
    assert capfd.readouterr() == ("", "")


def test_a_participant_whose_clock_is_ahead_is_heard_at_once() -> None:
    clock = runs.Clock(1000.0)
    telemetry = Telemetry(Report("r", clock=clock), clock=clock)
    shown: list[str] = []
    sink = RecordingSink()
    sink.incident = lambda incident: shown.append(incident.sentence)  # type: ignore[method-assign]
    telemetry.add("display", lambda: sink)
    telemetry.event(Event(clock.now + 3600.0, "checkpoint", "ann", "the disk is full", severity=Severity.WARNING))
    for _ in range(4):
        clock.now += 1.0
        telemetry.status(runs.status([], 0, 9))
    assert shown == ["the disk is full"]


def test_an_error_in_the_incidents_does_not_end_the_run(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fails(now: float) -> list[Incident]:
        raise ValueError("a bug")

    report = Report("r")
    monkeypatch.setattr(report.incidents, "advance", fails)
    telemetry = Telemetry(report)
    telemetry.add("display", RecordingSink)
    telemetry.status(runs.status([], 0, 9))
    assert "a bug" in caplog.text
