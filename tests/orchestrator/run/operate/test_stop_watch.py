"""When `tessera stop` takes a run for ended, after which it kills what remains, and when it stops a club."""

from __future__ import annotations

import contextlib
import io
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from actors.interface.status import Event, RunPhase
from actors.run_events.run_end import RunStopping
from orchestrator.club.operate import host_stop
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run.local.join_lock import LOCK, only_join
from orchestrator.run.operate import stop


def test_it_waits_for_those_that_write_the_last_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stop, "POLL_S", 0.0)
    early = SimpleNamespace(observer="a", phase=RunPhase.STOPPED, events=())
    writer = SimpleNamespace(observer="b", phase=RunPhase.TRAINING, events=(Event.of(RunStopping("enough"), 1.0, "b"),))
    untold = SimpleNamespace(observer="c", phase=RunPhase.PAUSED, events=())
    connection: Any = SimpleNamespace(status=lambda: early, statuses=lambda: [early, writer, untold])
    watch = stop._Watch(connection)
    assert not watch.has_ended()
    writer.phase = RunPhase.STOPPED
    assert watch.has_ended()
    assert watch.newest is writer


def test_a_club_is_stopped_once_its_members_are_in_the_run_that_is_starting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    statuses = [
        SimpleNamespace(phase=RunPhase.STARTING, away={"Ada": 1, "Cy": 2}),
        SimpleNamespace(phase=RunPhase.SERVING, away={"Cy": 2}),
    ]
    unseen_at_stop = []
    connection = SimpleNamespace(status=lambda: statuses.pop(0))
    output = io.StringIO()
    with contextlib.ExitStack() as command:

        def stop_hosted(*_: object) -> None:
            unseen_at_stop.append(len(statuses))
            command.close()

        command.enter_context(only_join(tmp_path))
        monkeypatch.setattr(host_stop, "STARTING_POLL_S", 0.0)
        monkeypatch.setattr(host_stop, "hosted_here", lambda run_id: SimpleNamespace(run_id="club", folder=tmp_path))
        monkeypatch.setattr(host_stop, "connect", lambda *_, **__: contextlib.nullcontext(connection))
        monkeypatch.setattr(host_stop, "_stop_hosted", stop_hosted)
        assert host_stop.stop_club("", PlainConsole(file=output)) == 0
    assert unseen_at_stop == [0] and "has not reached Cy." in output.getvalue()


def test_a_command_that_replaces_its_process_is_not_taken_for_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stop, "joined_folder", lambda run_id, name: tmp_path)
    waits = [sys.executable, "-c", "print(flush=True); input()", "join"]
    with (
        subprocess.Popen(waits, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process,
        contextlib.ExitStack() as lock,
    ):
        assert process.stdout is not None and process.stdout.readline()
        (tmp_path / LOCK).write_text(f"{process.pid} ")
        clock = SimpleNamespace(monotonic=float, sleep=lambda _: lock.enter_context(only_join(tmp_path, by_user=False)))
        monkeypatch.setattr(stop, "time", clock)
        assert stop.leave_run("club", ["Ada"], "", PlainConsole(quiet=True)) == 0
        process.communicate(b"\n")
    assert (tmp_path / "leave").exists()
