"""The injector hits the participant that a fault names, at the right moment, and once in a run."""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from actors.faults import signals
from actors.faults.inject import Injector, injector_for
from actors.faults.log import FaultLog
from actors.interface.fault_schedule import parse
from actors.steps.consensus.leader_messages import ReadyToCommit
from actors.steps.shared import effects
from tests.actors.interface.test_spec import spec
from tests.actors.steps.support.builders import context_of, decision_of, prepared_of, voters

SHARDS = [101, 102]
EXPORT = effects.ExportGradient(5, 1)


class Victim:
    """Records what is done to it."""

    def __init__(self) -> None:
        self.calls: list[Any] = []

    def shard_processes(self) -> list[int]:
        """Two shards."""
        return SHARDS

    def slow_down(self, factor: float, seconds: float) -> None:
        """Record it."""
        self.calls.append(("slow", factor, seconds))

    def cut_off(self, keep: Callable[[str, int, int], bool] | None, *, both: bool) -> None:
        """Record which of three participants are kept."""
        places = [("ann", 1, 0), ("bob", 1, 1), ("cleo", 0, 0)]
        self.calls.append(None if keep is None else ([name for name, *place in places if keep(name, *place)], both))


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Signals, which are not sent."""
    found: list[Any] = []
    monkeypatch.setattr(signals, "kill", lambda processes: found.append(("kill", list(processes))))
    monkeypatch.setattr(
        signals, "freeze", lambda processes, seconds: found.append(("freeze", list(processes), seconds))
    )
    return found


def injector(folder: Path, *faults: str) -> tuple[Injector, Victim]:
    """The injector of ann, the first replica of stage 1."""
    victim = Victim()
    schedule = tuple(parse(fault) for fault in faults)
    here = spec(name="ann", replica=0, faults=schedule, faults_folder=str(folder))
    made = injector_for(here, victim)
    assert isinstance(made, Injector)
    return made, victim


def test_a_participant_without_a_schedule_has_no_injector() -> None:
    assert injector_for(spec(), Victim()) is None


@pytest.mark.parametrize(
    ("fault", "signal"),
    [
        ("kill ann at step 5 averaging", ("kill", [*SHARDS, os.getpid()])),
        ("kill ann shard at step 5 averaging", ("kill", SHARDS)),
        ("freeze ann mesh 3s at step 5 averaging", ("freeze", [os.getpid()], 3.0)),
    ],
)
def test_signals_go_to_the_processes_that_the_fault_names(
    tmp_path: Path, sent: list[Any], fault: str, signal: Any
) -> None:
    one, _ = injector(tmp_path, fault)
    one.before(EXPORT, 4, leads=False)
    assert sent == []
    one.before(EXPORT, 5, leads=False)
    assert sent == [signal]


def test_a_fault_happens_once_even_if_its_process_restarts(tmp_path: Path, sent: list[Any]) -> None:
    for _ in range(2):
        one, _ = injector(tmp_path, "kill ann at step 5 averaging")
        one.before(EXPORT, 5, leads=False)
    assert len(sent) == 1
    (event,) = FaultLog(tmp_path).news()
    assert event.kind == "fault" and event.data == {
        "fault": "kill ann at step 5 averaging",
        "participant": "ann",
        "step": 5,
        "phase": "averaging",
    }
    assert event.detail == "kill ann at step 5 averaging: happens to ann in step 5, averaging"


def test_a_fault_of_a_place_does_not_happen_to_a_newcomer_that_restarts_there(tmp_path: Path, sent: list[Any]) -> None:
    """Newcomers are counted on their own, so the first one in stage 1 has the number of another participant."""
    schedule, places = (parse("kill stage-1/0 at step 5 averaging"),), (("ann", 1, 0), ("bob", 1, 1))
    for name in ("zoe", "ann"):
        here = spec(name=name, replica=0, faults=schedule, faults_folder=str(tmp_path), places=places)
        injector_for(here, Victim()).before(EXPORT, 5, leads=False)
        assert len(sent) == (name == "ann")


def test_a_fault_of_the_leader_happens_to_one_leader(tmp_path: Path, sent: list[Any]) -> None:
    one, _ = injector(tmp_path, "kill leader at step 5 averaging")
    one.before(EXPORT, 5, leads=False)
    assert sent == []
    one.before(EXPORT, 5, leads=True)
    other, _ = injector(tmp_path, "kill leader at step 5 averaging")
    other.before(EXPORT, 6, leads=True)
    assert len(sent) == 1


def test_the_report_is_sent_before_a_fault_of_the_prepared_phase(tmp_path: Path, sent: list[Any]) -> None:
    async def scene() -> None:
        one, _ = injector(tmp_path, "kill ann at step 5 prepared")
        ready: Any = ReadyToCommit.__new__(ReadyToCommit)
        one.before(effects.Send("x", ready), 5, leads=False)
        assert sent == []
        while not sent:  # noqa: ASYNC110 - signals have no event
            await asyncio.sleep(0)

    asyncio.run(asyncio.wait_for(scene(), 120))


def test_a_partition_keeps_the_links_of_its_side_and_heals(tmp_path: Path) -> None:
    async def scene() -> None:
        one, victim = injector(tmp_path, "partition stage-1 0.001s at step 2", "slow ann x4 30s at step 2")
        one.in_step(2, leads=False)
        assert victim.calls == [(["ann", "bob"], True), ("slow", 4.0, 30.0)]
        while victim.calls[-1] is not None:  # noqa: ASYNC110 - the victim has no event
            await asyncio.sleep(0)

    asyncio.run(asyncio.wait_for(scene(), 120))


def test_a_fault_at_a_second_is_due_after_training_has_begun(tmp_path: Path, sent: list[Any]) -> None:
    async def scene() -> None:
        one, _ = injector(tmp_path, "kill ann at second 0", "kill ann at second 5000")
        assert sent == []
        one.in_step(0, leads=False)
        while not sent:  # noqa: ASYNC110 - signals have no event
            await asyncio.sleep(0)
        one.close()

    asyncio.run(asyncio.wait_for(scene(), 120))
    assert len(sent) == 1


def test_a_lie_is_told_in_one_step_to_another_leader(tmp_path: Path) -> None:
    """In step 3, ann leads, so it reports to itself."""

    async def begun() -> Injector:
        ann, _ = injector(tmp_path, "lie ann speed at step 3")
        ann.in_step(3, leads=True)
        return ann

    ann, context, report = asyncio.run(begun()), context_of(decision_of(voters(a=0, b=1))), prepared_of()
    assert ann.instead(EXPORT, context) == [EXPORT]
    for step, speed in ((4, math.inf), (5, 0.0)):
        context.paxos.decision = decision_of(voters(a=0, b=1), step=step)
        (told,) = ann.instead(effects.Send("b", report), context)
        assert isinstance(told, effects.Send) and isinstance(told.message, ReadyToCommit)
        assert told.message.tokens_per_s == speed
