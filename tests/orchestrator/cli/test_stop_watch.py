"""When `tessera stop` takes a run for ended, after which it kills what remains."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from actors.interface.status import Event, RunPhase
from actors.run_events.run_end import RunStopping
from orchestrator.cli import stop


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
