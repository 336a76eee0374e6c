"""The events of a participant have numbers and a bound, and its log says how far the run is."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

from actors.interface.clock import Clock
from actors.participant.event_log import MAX_EVENTS, MAX_RECORDS, EventLog
from actors.run_events.participant import MessageRefused, StageRequested
from actors.run_events.run_end import RunFailed
from actors.steps.protocol import StepProtocol
from tests.actors.steps.support.builders import commit_record


@dataclass
class Times:
    """Two clocks that the test sets."""

    monotonic: float = 50.0
    wall: float = 1_760_000_000.5

    def clock(self) -> Clock:
        """As an event log reads them."""
        return Clock(lambda: self.monotonic, lambda: self.wall)


@dataclass
class Protocol:
    """What an event log reads of a participant's protocol."""

    started: bool = False
    finished: bool = False
    failed: str = ""
    paused: str = ""


def event_log(times: Times | None = None) -> EventLog:
    """The log of ann."""
    return EventLog("ann", (times or Times()).clock())


def protocol(**what: Any) -> StepProtocol:
    """A protocol in some state."""
    made: Any = Protocol(**what)
    return made


def test_events_have_numbers_that_begin_at_the_clock_in_milliseconds() -> None:
    times = Times()
    ours = event_log(times)
    ours.add(StageRequested("ann"))
    times.wall += 2.0
    ours.add(MessageRefused("bad-hash", "of bob"))
    (first, one), (second, other) = ours.events
    assert (first, second) == (1_760_000_000_501, 1_760_000_000_502)
    assert (one.time, one.kind, one.participant, one.detail) == (
        1_760_000_000.5,
        "joining",
        "ann",
        "ann joins the run and asks for a stage",
    )
    assert (other.time, other.kind, other.detail) == (1_760_000_002.5, "refused", "bad-hash: of bob")
    assert other.data == {"reason": "bad-hash", "detail": "of bob"}


def test_numbers_of_a_later_process_are_above_those_of_the_earlier_one() -> None:
    times = Times()
    earlier = event_log(times)
    for _ in range(100):
        earlier.add(StageRequested("ann"))
    times.wall += 1.0
    later = event_log(times)
    later.add(StageRequested("ann"))
    assert later.events[0][0] > earlier.events[-1][0]


def test_the_newest_events_and_records_are_kept() -> None:
    ours = event_log()
    for number in range(MAX_EVENTS + 3):
        ours.add(RunFailed(str(number)))
    assert (MAX_EVENTS, len(ours.events)) == (2048, 2048)
    assert (ours.events[0][1].detail, ours.events[-1][1].detail) == ("3", str(MAX_EVENTS + 2))
    for number in range(MAX_RECORDS + 2):
        ours.records.append(commit_record(number))
    assert (MAX_RECORDS, len(ours.records)) == (8192, 8192)
    assert (ours.records[0].step, ours.records[-1].step) == (2, MAX_RECORDS + 1)


@pytest.mark.parametrize(
    ("state", "phase"),
    [
        (None, "starting"),
        (protocol(), "starting"),
        (protocol(paused="no quorum"), "starting"),
        (protocol(started=True), "training"),
        (protocol(started=True, paused="no quorum"), "paused"),
        (protocol(finished=True), "finished"),
        (protocol(started=True, finished=True), "finished"),
        (protocol(started=True, finished=True, paused="no quorum"), "finished"),
        (protocol(failed="boom"), "failed"),
        (protocol(started=True, finished=True, failed="boom"), "failed"),
    ],
)
def test_the_phase_is_that_of_the_protocol(state: StepProtocol | None, phase: str) -> None:
    assert event_log().phase(state) == phase


WORKING = protocol(started=True)
BROKEN = protocol(started=True, failed="boom")


@pytest.mark.parametrize(
    ("end", "state", "phase", "failure", "event"),
    [
        (lambda one: one.never_began("no data"), None, "failed", "no data", ("failed", "no data")),
        (lambda one: one.never_began("enough", stopped=True), None, "stopped", "enough", ("stopped", "enough")),
        (lambda one: one.failed("boom", stopped=False), BROKEN, "failed", "boom", ("failed", "boom")),
        (lambda one: one.failed("the owner", stopped=True), BROKEN, "stopped", "boom", ("stopped", "the owner")),
        (
            lambda one: one.finished(),
            protocol(finished=True),
            "finished",
            "",
            ("finished", "ann has completed the run"),
        ),
        (lambda one: one.left("enough"), WORKING, "left", "", ("left", "enough")),
        (lambda one: one.left("enough"), BROKEN, "left", "boom", ("left", "enough")),
    ],
    ids=["never began", "stopped before", "failed", "stopped", "finished", "left", "left and failed"],
)
def test_an_end_has_a_phase_an_event_and_a_time(
    end: Any, state: StepProtocol | None, phase: str, failure: str, event: tuple[str, str]
) -> None:
    ours = event_log()
    assert ours.ended_at is None
    end(ours)
    assert (ours.phase(state), ours.failure(state), ours.ended_at) == (phase, failure, 50.0)
    assert [(one.kind, one.detail) for _, one in ours.events] == [event]


def test_a_stopped_run_stays_stopped() -> None:
    ours = event_log()
    ours.never_began("the owner", stopped=True)
    ours.never_began("and then the data")
    assert ours.phase(None) == "stopped" and ours.failure(None) == "and then the data"
    other = event_log()
    other.failed("the owner", stopped=True)
    other.failed("something else", stopped=False)
    assert other.phase(BROKEN) == "failed"


def test_the_reason_why_a_run_never_began_goes_before_the_protocol_s_failure() -> None:
    ours = event_log()
    assert ours.failure(None) == "" and ours.failure(BROKEN) == "boom"
    ours.never_began("no data")
    assert ours.failure(BROKEN) == "no data"


def test_a_damaged_checkpoint_is_named_in_the_failure() -> None:
    ours = event_log()
    ours.failed("a file is damaged", stopped=False, damaged_checkpoint=(2, 39))
    assert ours.damaged_checkpoint == (2, 39)
    assert ours.events[-1][1].data == {"reason": "a file is damaged", "damaged_checkpoint": (2, 39)}


def test_a_waiting_driver_is_woken_by_a_new_entry_and_not_by_an_old_one():
    async def story():
        log = EventLog("ann")
        log.finished()
        await log.next_entry(0)
        waiting = asyncio.create_task(log.next_entry(1e6))
        await asyncio.sleep(0)
        assert not waiting.done()
        log.finished()
        await asyncio.sleep(0)
        assert waiting.done()

    asyncio.run(story())
