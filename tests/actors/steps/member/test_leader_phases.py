"""The phases of leading a slot: which phase follows on which event. All pairs that can occur are in one table."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from actors.steps.consensus.acceptor_state import Proposal
from actors.steps.consensus.leader_messages import AveragingStalled, Heartbeat, ReportUpdate
from actors.steps.consensus.messages import Accepted, BallotRejected, Decided, Promise
from actors.steps.rounds.phases import LeaderPhase
from actors.steps.shared import events
from tests.actors.steps.support.builders import (
    Desk,
    decision_of,
    done_by,
    enlist_of,
    lead,
    leading,
    prepared_of,
    report_of,
    sent,
    voters,
)

IDLE, GATHER, WORK, AVERAGE, VOTE = LeaderPhase
ABCD = voters(a=0, b=0, c=0, d=0)
CHANGE = decision_of(ABCD, slot=7)
"""Slot 8 is a's. It has no shards; b, c and d work."""


def phase_of(desk: Desk) -> LeaderPhase:
    return desk.core._leader.phase


def done(desk: Desk, *indices: int) -> None:
    """These microbatches pass through b."""
    for index in indices:
        desk.hear("b", done_by(index, "b"))


def ready(desk: Desk, *peers: str, **changes: Any) -> None:
    """These report that they could commit the average of the newest round."""
    number = desk.core._leader._slot.broadcast.number
    for peer in peers:
        counted = (0, 1, 2, 3) if peer == "b" else ()
        desk.hear(peer, prepared_of(counted, at=(8, 0, number), **changes))


def gathering() -> Desk:
    """b has answered; c and d may."""
    desk = Desk("a", CHANGE, held=-1, stages=1)
    lead(desk, {"b": report_of()})
    return desk


def working() -> Desk:
    return leading(CHANGE, "bcd", stages=1)


def averaging() -> Desk:
    desk = working()
    done(desk, 0, 1, 2, 3)
    return desk


def voting() -> Desk:
    desk = averaging()
    ready(desk, "b", "c", "d")
    return desk


def idle() -> Desk:
    return Desk("b", CHANGE, held=-1, stages=1)


def pauses(desk: Desk) -> None:
    """Two of four members cannot be reached."""
    desk.lose("c", gone=False)
    desk.lose("d", gone=False)


MAKE = {IDLE: idle, GATHER: gathering, WORK: working, AVERAGE: averaging, VOTE: voting}
ACCEPTED = Promise(8, 0, Proposal(0, decision_of(ABCD, slot=8, step=4)), report_of())
TABLE: list[tuple[LeaderPhase, str, Callable[[Desk], Any], LeaderPhase]] = [
    (IDLE, "a promise", lambda desk: lead(desk, {"c": report_of()}), IDLE),
    (IDLE, "a report", lambda desk: desk.hear("c", ReportUpdate(8, 0, report_of())), IDLE),
    (IDLE, "the leader is held dead", lambda desk: desk.lose("a"), GATHER),
    (IDLE, "the leader is silent", lambda desk: desk.wait(10.0), GATHER),
    (IDLE, "a commit in a slot that is ours", lambda desk: desk.hear("c", Decided(decision_of(ABCD, slot=8))), GATHER),
    (GATHER, "a promise, not the last one", lambda desk: lead(desk, {"c": report_of()}), GATHER),
    (GATHER, "the last promise", lambda desk: lead(desk, {"c": report_of(), "d": report_of()}), WORK),
    (GATHER, "the last promise, with an accepted decision",
     lambda desk: (lead(desk, {"c": report_of()}), desk.hear("d", ACCEPTED)), VOTE),
    (GATHER, "a report", lambda desk: desk.hear("c", ReportUpdate(8, 0, report_of())), GATHER),
    (GATHER, "the last one awaited cannot be reached",
     lambda desk: (lead(desk, {"c": report_of()}), desk.lose("d", gone=False)), WORK),
    (GATHER, "the timeout with a quorum", lambda desk: (lead(desk, {"c": report_of()}), desk.wait(2.0)), WORK),
    (GATHER, "the timeout without a quorum", lambda desk: desk.wait(2.0), GATHER),
    (GATHER, "no quorum for long, and b reaches one", lambda desk: (pauses(desk), desk.wait(6.0)), IDLE),
    (GATHER, "a member has promised more", lambda desk: desk.hear("c", BallotRejected(8, 3)), IDLE),
    (WORK, "a microbatch, not the last one", lambda desk: done(desk, 0, 1, 2), WORK),
    (WORK, "the last microbatch", lambda desk: done(desk, 0, 1, 2, 3), AVERAGE),
    (WORK, "a late promise", lambda desk: lead(desk, {"c": report_of()}), WORK),
    (WORK, "a report that all is counted",
     lambda desk: desk.hear("b", ReportUpdate(8, 0, report_of(counted=range(4)))), AVERAGE),
    (WORK, "a member cannot be reached", lambda desk: desk.lose("d", gone=False), WORK),
    (WORK, "a member is held dead", lambda desk: desk.lose("d"), VOTE),
    (WORK, "a participant asks for a stage",
     lambda desk: (desk.give(events.PeerUp("x")), desk.hear("x", enlist_of("x", slot=7))), VOTE),
    (WORK, "the quorum is lost", pauses, WORK),
    (WORK, "a pause of four heartbeats", lambda desk: (pauses(desk), desk.wait(4.0)), IDLE),
    (WORK, "no microbatch comes through", lambda desk: desk.wait(240.0), WORK),
    (WORK, "another one leads", lambda desk: desk.hear("b", Heartbeat(8, 1, 0, wants_reports=False)), IDLE),
    (AVERAGE, "a participant is ready, not the last one", lambda desk: ready(desk, "b", "c"), AVERAGE),
    (AVERAGE, "the last participant is ready", lambda desk: ready(desk, "b", "c", "d"), VOTE),
    (AVERAGE, "averages differ", lambda desk: (ready(desk, "b", "c"), ready(desk, "d", average="other")), AVERAGE),
    (AVERAGE, "a participant misses a part of the average",
     lambda desk: desk.hear("b", AveragingStalled(8, 0, 2, ("d",))), AVERAGE),
    (AVERAGE, "a participant has counted less than it should",
     lambda desk: desk.hear("b", ReportUpdate(8, 0, report_of(counted=(0, 1)))), WORK),
    (AVERAGE, "a participant is not ready in time", lambda desk: desk.wait(180.0), AVERAGE),
    (AVERAGE, "one that has counted nothing cannot be reached", lambda desk: desk.lose("d", gone=False), AVERAGE),
    (AVERAGE, "one that has counted cannot be reached", lambda desk: desk.lose("b", gone=False), WORK),
    (AVERAGE, "a member is held dead", lambda desk: desk.lose("d"), VOTE),
    (AVERAGE, "another one leads", lambda desk: desk.hear("b", Heartbeat(8, 1, 0, wants_reports=False)), IDLE),
    (VOTE, "a member accepts, and no quorum has", lambda desk: desk.hear("b", Accepted(8, 0, 1)), VOTE),
    (VOTE, "a quorum has accepted",
     lambda desk: (desk.hear("b", Accepted(8, 0, 1)), desk.hear("c", Accepted(8, 0, 1))), IDLE),
    (VOTE, "a member is held dead", lambda desk: desk.lose("d"), VOTE),
    (VOTE, "a report", lambda desk: desk.hear("b", ReportUpdate(8, 0, report_of())), VOTE),
    (VOTE, "a long time", lambda desk: desk.wait(300.0), VOTE),
    (VOTE, "no quorum for four heartbeats, and b reaches one", lambda desk: (pauses(desk), desk.wait(4.0)), IDLE),
    (VOTE, "a member has promised more", lambda desk: desk.hear("c", BallotRejected(8, 3)), IDLE),
]  # fmt: skip


@pytest.mark.parametrize(
    ("phase", "event", "following"), [(phase, event, following) for phase, _, event, following in TABLE],
    ids=[f"{phase.value}: {name}" for phase, name, _, _ in TABLE],
)  # fmt: skip
def test_each_event_leads_to_its_phase(
    phase: LeaderPhase, event: Callable[[Desk], Any], following: LeaderPhase
) -> None:
    desk = MAKE[phase]()
    assert phase_of(desk) is phase
    event(desk)
    assert phase_of(desk) is following


def test_a_round_that_is_repeated_has_a_new_order() -> None:
    """The phase is the same afterwards; the order is another one."""
    desk = averaging()
    before = desk.core._leader._slot.broadcast.number
    desk.hear("b", AveragingStalled(8, 0, before, ("d",)))
    assert desk.core._leader._slot.broadcast.number == before + 1


def test_a_leader_that_stops_sends_no_heartbeats() -> None:
    desk = working()
    desk.hear("b", Heartbeat(8, 1, 0, wants_reports=False))
    assert not sent(desk.wait(5.0), Heartbeat)
