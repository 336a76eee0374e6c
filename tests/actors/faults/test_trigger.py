"""A scheduled fault is due once, at the participant it names, in its phase of its step or a later one."""

from __future__ import annotations

import numpy as np
import pytest

from actors.faults.trigger import Trigger, phases_of
from actors.interface.fault_schedule import Fault, FaultKind, StepPhase, parse
from actors.steps.consensus.commit_record import CommitRecord, Traffic
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.leader_messages import ReadyToCommit
from actors.steps.consensus.messages import Accept, Accepted
from actors.steps.shared import effects
from actors.steps.shared.shard_jobs import Job, JobKind, Purpose

RECORD = CommitRecord(3, 4, 1.0, 1.0, 1.0, 0.1, 800, 1.0, None, "ann", {}, {}, {}, {}, 0, 0)
PREPARED = ReadyToCommit(4, 0, 1, "hash", 1.0, "parameters", (), 1.0, Traffic())


def trigger(*texts: str, name: str = "bob", stage: int = 0, replica: int = 1) -> Trigger:
    return Trigger([parse(text) for text in texts], name, stage, replica)


def numbers(found: list[tuple[int, Fault]]) -> list[int]:
    return [number for number, _ in found]


def due(one: Trigger, step: int, phase: StepPhase, *, leads: bool = False) -> list[int]:
    return numbers(one.due(step, phase, leads=leads))


def compute(kind: JobKind, purpose: Purpose = Purpose.TRAIN) -> effects.Effect:
    return effects.Compute(Job(kind, 3, 0, purpose, ()))


@pytest.mark.parametrize(
    ("effect", "phases"),
    [
        (compute(JobKind.FORWARD), (StepPhase.FORWARD,)),
        (compute(JobKind.BACKWARD), (StepPhase.BACKWARD,)),
        (compute(JobKind.LOSS), (StepPhase.FORWARD, StepPhase.BACKWARD)),
        (compute(JobKind.FORWARD, Purpose.VALIDATE), ()),
        (compute(JobKind.EVALUATE, Purpose.VALIDATE), ()),
        (effects.ExportGradient(3, 1), (StepPhase.AVERAGING,)),
        (effects.Send("x", PREPARED), (StepPhase.PREPARED,)),
        (effects.Send("x", Accept(4, 0, Decision(4, 1, (), 4, RECORD))), (StepPhase.PREPARED,)),
        (effects.Send("x", Accept(4, 0, Decision(4, 2, (), 3))), ()),  # a change of view
        (effects.Send("x", Accepted(4, 0, 1)), ()),
        (effects.ExportState(3), ()),
        (effects.Discard(), ()),
    ],
)
def test_effects_show_which_phase_of_its_step_a_participant_enters(
    effect: effects.Effect, phases: tuple[StepPhase, ...]
) -> None:
    assert phases_of(effect) == phases


def test_an_update_is_the_phase_after_the_decision() -> None:
    assert phases_of(effects.ApplyUpdate(3, np.zeros(1, np.float32), 1.0)) == (StepPhase.DECIDED,)


@pytest.mark.parametrize("phase", list(StepPhase))
def test_a_fault_is_due_in_its_own_phase_once(phase: StepPhase) -> None:
    one = trigger(f"kill bob at step 5 {phase}")
    for other in StepPhase:
        if other is not phase:
            assert due(one, 5, other) == []
    assert due(one, 5, phase) == [0]
    assert due(one, 5, phase) == due(one, 6, phase) == []


@pytest.mark.parametrize(("step", "is_due"), [(0, False), (4, False), (5, True), (6, True), (99, True)])
def test_a_fault_is_due_in_its_step_or_in_a_later_one_if_it_missed_its_own(step: int, is_due: bool) -> None:
    assert due(trigger("kill bob at step 5"), step, StepPhase.BEGIN) == ([0] if is_due else [])


@pytest.mark.parametrize(
    ("who", "hit", "hit_as_leader"),
    [
        ("bob", True, True),
        ("stage-0", True, True),
        ("stage-0/1", True, True),
        ("stage-0/0", False, False),
        ("stage-1", False, False),
        ("stage-1/1", False, False),
        ("ann", False, False),
        ("ann+bob", True, True),
        ("leader", False, True),
        ("leader+bob", True, True),
        ("driver", False, False),
    ],
)
def test_a_fault_happens_to_those_it_names_and_to_the_leader_while_it_leads(
    who: str, hit: bool, hit_as_leader: bool
) -> None:
    text = f"kill {who} at step 5"
    assert due(trigger(text), 5, StepPhase.BEGIN) == ([0] if hit else [])
    assert due(trigger(text), 5, StepPhase.BEGIN, leads=True) == ([0] if hit_as_leader else [])


def test_a_fault_of_the_leader_waits_until_its_participant_leads() -> None:
    one = trigger("kill leader at step 2")
    assert due(one, 3, StepPhase.BEGIN) == []
    assert due(one, 7, StepPhase.BEGIN, leads=True) == [0]
    assert due(one, 8, StepPhase.BEGIN, leads=True) == []


def test_faults_keep_their_index_and_those_of_one_moment_are_due_together() -> None:
    one = trigger(
        "kill ann at step 1",
        "kill bob at step 1",
        "slow stage-0 x2 3s at step 1",
        "kill bob at step 2",
        "freeze bob 3s at step 1 averaging",
    )
    assert due(one, 1, StepPhase.BEGIN) == [1, 2]
    assert due(one, 1, StepPhase.AVERAGING) == [4]
    assert due(one, 2, StepPhase.BEGIN) == [3]


def test_a_fault_at_a_second_is_in_no_step() -> None:
    one = trigger("kill bob at second 12", "kill bob at step 1", "kill ann at second 3", "kill stage-0 at second 0")
    assert numbers(one.timed()) == [0, 3]
    assert due(one, 99, StepPhase.BEGIN) == [1]
    assert numbers(one.timed()) == [0, 3]


def test_a_due_fault_is_returned_with_its_index() -> None:
    ((_, fault),) = trigger("freeze bob mesh 20s at step 5").due(5, StepPhase.BEGIN, leads=False)
    assert (fault.what, fault.seconds, fault.part) == (FaultKind.FREEZE, 20.0, "mesh")
