"""The churn schedule of a simulated run: when joins, leaves and removals happen, with Ray replaced."""

from __future__ import annotations

import types
from typing import Any, cast

import pytest

from actors.run_events.base import RunEvent
from actors.run_events.driver import NewcomerFailed, NewcomerStarted, ParticipantKilled
from orchestrator.config.scenarios.churn import parse
from orchestrator.run.cluster.machines import NoRoomError
from orchestrator.run.ending.errors import RunFailedError
from orchestrator.run.monitoring import scenario as scheduled_churn
from orchestrator.run.monitoring.scenario import ScheduledChurn
from orchestrator.run.participants import launcher
from orchestrator.run.participants.launcher import LaunchedParticipant


class Participant:
    """Records what is asked of it."""

    def __init__(self, name: str) -> None:
        self.spec = types.SimpleNamespace(name=name, stage=types.SimpleNamespace(index=1))
        self.calls: list[str] = []
        leave = types.SimpleNamespace(remote=lambda reason: self.calls.append("leave"))
        self.actor = types.SimpleNamespace(leave=leave)

    def kill(self) -> None:
        self.calls.append("kill")


class Scene:
    """Two participants and a schedule. Threads run at once, and the clock only advances when it is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *sentences: str) -> None:
        self.now, self.spares, self.events = 50.0, list[bool](), list[RunEvent]()
        self.failing = self.full = False
        self.started = [Participant("ann"), Participant("bob")]
        thread = lambda target, args, daemon: types.SimpleNamespace(start=lambda: target(*args))  # noqa: E731
        monkeypatch.setattr(scheduled_churn, "time", types.SimpleNamespace(monotonic=lambda: self.now))
        monkeypatch.setattr(scheduled_churn, "threading", types.SimpleNamespace(Thread=thread))
        monkeypatch.setattr(scheduled_churn, "create_newcomer", self._create)
        monkeypatch.setattr(scheduled_churn, "start_newcomer", self._start)
        schedule = [event for sentence in sentences for event in parse(sentence)]
        self.churn = ScheduledChurn(*cast(Any, (None, None, self.started, schedule)))

    def _create(self, config: object, report: object, number: int, *, spare: bool) -> Participant:
        if self.full:
            raise NoRoomError("no room")
        self.spares.append(spare)
        return Participant(f"new-{number}")

    def _start(self, config: object, newcomer: Participant, others: list[Participant]) -> None:
        assert newcomer not in others
        if self.failing:
            raise ValueError("no answer")

    def at(self, step: int, second: float = 0.0) -> list[RunEvent]:
        """Perform what is due and return the new events. The first commit is at second 0."""
        self.now = 100.0 + second
        found: list[RunEvent] = []
        self.churn.perform_due(step, found.append)
        return found


def test_each_event_happens_once_in_its_step(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene(monkeypatch, "join spare at step 2", "leave ann at step 3", "remove bob at step 3")
    assert scene.at(1) == []
    assert scene.at(2) == [NewcomerStarted("new-1")]
    assert scene.at(4) == [ParticipantKilled("bob", 1)], "also if its step was not seen"
    assert scene.at(5) == []
    assert [one.calls for one in scene.started] == [["leave"], ["kill"], []]
    assert scene.spares == [True]
    scene.churn.check_complete()


def test_seconds_count_from_the_first_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene(monkeypatch, "leave ann at second 5")
    scene.at(0, -20.0)
    scene.at(1, 0.0)
    scene.at(1, 4.9)
    assert scene.started[0].calls == []
    scene.at(2, 5.0)
    assert scene.started[0].calls == ["leave"]


def test_a_newcomer_can_leave_once_it_has_started(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene(monkeypatch, "leave newcomer-1 at step 1", "join at step 2")
    scene.at(1)
    scene.at(2)
    scene.at(3)
    assert scene.started[2].calls == ["leave"]


def test_a_newcomer_that_does_not_start_is_killed_and_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene(monkeypatch, "join at step 1")
    scene.failing = True
    assert scene.at(1) == [NewcomerFailed("new-1", "ValueError: no answer")]
    assert scene.started[2].calls == ["kill"]


def test_a_newcomer_without_room_in_the_cluster_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene(monkeypatch, "join at step 1", "join at step 2")
    scene.full = True
    assert scene.at(1) == [NewcomerFailed("newcomer-1", "no room")]
    scene.full = False
    assert scene.at(2) == [NewcomerStarted("new-2")]


def test_a_newcomer_that_fails_after_the_end_of_the_run_starts_no_ray_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray's functions connect to a cluster, or start one, if there is no connection."""
    monkeypatch.setattr(launcher.ray, "is_initialized", lambda: False)
    monkeypatch.setattr(launcher.ray, "kill", lambda *_, **__: pytest.fail("Ray would start"))
    LaunchedParticipant(cast(Any, None), None).kill()


def test_an_event_whose_step_was_not_reached_fails_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene(monkeypatch, "join at second 99", "leave ann at step 9")
    scene.at(8)
    with pytest.raises(RunFailedError, match=r"these scheduled changes: leave ann at step 9$"):
        scene.churn.check_complete()
