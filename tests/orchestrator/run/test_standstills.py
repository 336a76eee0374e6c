"""What a driver's log and `tessera status` say about a run that stands still."""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

from rich.console import Console

from actors.interface.status import Cause, Standstill
from orchestrator.run.monitoring.standstills import StandstillLog
from orchestrator.run.operate import status as command
from orchestrator.telemetry.terminal.status_view import render_status, status_json
from tests.orchestrator.telemetry import runs

WORK = Standstill(70.0, Cause.MEMBER, "no vote of ben")
DISK = Standstill(69.0, Cause.DISK, "ben cannot save its decisions")


def test_the_log_names_a_standstill_ever_more_rarely_and_then_its_end():
    log = StandstillLog()
    reports = [replace(WORK if second < 100 else DISK, seconds=second) for second in range(10, 180)]
    said = [event for report in reports for event in log.take(report, (0, 5))]
    said += [event for _ in range(2) for event in log.take(None, (0, 6))]
    assert [event.sentence for event in said] == [
        "no step for 20 s: no vote of ben",
        "no step for 40 s: no vote of ben",
        "no step for 80 s: no vote of ben",
        "no step for 100 s: ben cannot save its decisions",
        "the run goes on after 3 min without a step",
    ]


def test_the_status_has_the_cause_that_another_participant_knows_and_no_speed():
    members = runs.participants(2, 1)
    training = replace(runs.status(members, 5, 10), latest=next(runs.commits(1, members)))
    connection = mock.Mock(processor_waits=dict)
    connection.status.return_value = replace(training, standstill=WORK)
    connection.statuses.return_value = [replace(training, standstill=DISK)]
    shown = command._status(connection)
    console = Console(width=120)
    with console.capture() as capture:
        console.print(render_status(shown))
    headline, loss, standstill = capture.get().splitlines()[:3]
    assert "paused" in headline and "tokens/s" not in loss
    assert standstill == "NO STEP FOR 70 s: ben cannot save its decisions"
    values = status_json(shown)
    assert values["standstill"] == {"seconds": 70.0, "cause": "disk", "detail": DISK.detail}
    assert {member["tokens_per_s"] for member in values["participants"]} == {0.0}
