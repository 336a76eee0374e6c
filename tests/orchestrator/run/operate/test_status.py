"""`tessera status` around the end of a run, with Ray replaced."""

from __future__ import annotations

import contextlib
import json
import types
from collections.abc import Iterator
from typing import Any

import pytest
import ray.exceptions
import ray.util
from rich.console import Console

from actors.interface.status import MeshStatus, RunPhase
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.console import PlainConsole
from orchestrator.environment.output.output_stream import OutputStream
from orchestrator.run.control.run_connection import RunConnection
from orchestrator.run.operate import status


def watch(monkeypatch: pytest.MonkeyPatch, *phases: RunPhase, console: Console | None = None) -> int:
    """Watch a run whose participants answer with these phases and then end; return the exit code."""
    answers = [MeshStatus("x", phase, 1, 2, 1, "ann", "", (), (), (), {}) for phase in phases]

    class Connection(RunConnection):
        def status(self) -> MeshStatus:
            return answers.pop(0) if answers else super().status()

    @contextlib.contextmanager
    def connect(*_: str) -> Iterator[RunConnection]:
        yield Connection("x", "127.0.0.1:1", "")

    def list_actors(**_: bool) -> list[str]:
        raise ray.exceptions.RayError("the cluster has ended")

    monkeypatch.setattr(status, "connect", connect)
    monkeypatch.setattr(status, "WATCH_INTERVAL_S", 0.0)
    monkeypatch.setattr(ray.util, "list_named_actors", list_actors)
    return status.show_status("x", "", via="", as_json=True, watch=True, console=console or PlainConsole(quiet=True))


def test_watching_ends_with_the_run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    assert watch(monkeypatch, RunPhase.TRAINING, RunPhase.TRAINING) == 0
    assert [json.loads(line)["phase"] for line in capsys.readouterr().out.splitlines()] == ["training"] * 2


def test_watching_ends_when_nobody_reads_any_more(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """`tessera status --watch --json | head -1`"""
    output: Any = OutputStream(None)
    output.is_abandoned = True
    assert watch(monkeypatch, *[RunPhase.TRAINING] * 9, console=PlainConsole(file=output)) == 0
    assert len(capsys.readouterr().out.splitlines()) == 1


def test_a_run_that_never_answers_cannot_be_watched(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match=r"^No participant of run x answers at 127.0.0.1:1\. The run may have ended"):
        watch(monkeypatch)


@pytest.mark.parametrize("answering", ["p7", ""])
def test_participants_that_hang_are_waited_for_together(monkeypatch: pytest.MonkeyPatch, answering: str) -> None:
    """One after the other, a hundred of them would take a quarter of an hour."""
    waits: list[int] = []

    class Connection(RunConnection):
        def actors(self) -> dict[str, Any]:
            names = [f"p{number}" for number in range(100)]
            return {
                name: types.SimpleNamespace(status=types.SimpleNamespace(remote=lambda n=name: n)) for name in names
            }

    def wait(calls: list[str], timeout: float) -> tuple[list[str], list[str]]:
        waits.append(len(calls))
        return [call for call in calls if call == answering], [call for call in calls if call != answering]

    monkeypatch.setattr(ray, "wait", wait)
    monkeypatch.setattr(ray, "get", lambda call: f"status of {call}")
    connection = Connection("x", "127.0.0.1:1", "")
    if answering:
        assert [str(connection.status()), str(connection.status())] == ["status of p7"] * 2
        assert waits == [1, 99, 1], "who has answered is asked first"
    else:
        with pytest.raises(ConfigError, match="No participant of run x answers"):
            connection.status()
        assert waits == [1, 99]
