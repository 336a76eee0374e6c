"""Timeouts of a leader follow the duration of earlier rounds."""

from __future__ import annotations

from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.consensus.messages import Accept, Accepted, Decided
from tests.actors.steps.support.builders import (
    Desk,
    commit_of,
    decision_of,
    done_by,
    leading,
    notes,
    prepared_of,
    sent,
    voters,
)

ABC = voters(a=0, b=0, c=0)


def averages(desk: Desk, step: int) -> int:
    """All microbatches come through; returns the number of the order that calls for the average."""
    effects = []
    for index in range(4):
        effects += desk.hear("b", done_by(index, "b", step_id=step))
    return sent(effects, StartAveraging)[0][1].number


def test_averaging_may_take_as_long_as_in_the_previous_step() -> None:
    """100 s each, where the minimum timeout is 10 s. All replicas report at the same time, as rounds end for all."""
    desk = leading(decision_of(ABC), "bc", stages=1)
    number = averages(desk, 3)
    assert not notes(desk.wait(100.0), "averaging")
    desk.hear("b", prepared_of((0, 1, 2, 3), at=(6, 0, number)))
    assert sent(desk.hear("c", prepared_of((), at=(6, 0, number))), Accept)
    desk.hear("b", Accepted(6, 0, 1))
    for slot in (7, 8):  # led by b and c
        desk.hear("b", Decided(commit_of(ABC, slot=slot, step=slot - 2, holders=("b", "c"))))
    assert desk.paxos.slot == 9 and desk.core.is_leader
    averages(desk, 6)
    assert not notes(desk.wait(100.0), "averaging")
