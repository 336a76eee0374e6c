"""What `tessera status` shows while a run is paused."""

from __future__ import annotations

import dataclasses

from actors.interface.status import VoteStatus
from actors.run_events.base import Severity
from orchestrator.environment.output.console import PlainConsole
from orchestrator.telemetry.incidents.incident import Notice
from orchestrator.telemetry.incidents.log import LongPause
from orchestrator.telemetry.page.timeline import tone
from orchestrator.telemetry.terminal.status_view import render_status, vote_lines
from tests.orchestrator.telemetry.runs import participants, status


def test_a_paused_run_shows_the_reason_and_the_lost_voters() -> None:
    calm = status(participants(6, 2), 3, 9)
    assert vote_lines(calm) == []
    votes = tuple(VoteStatus(name, name, 1, why) for name, why in (("ada", ""), ("ben", "cannot be reached")))
    paused = dataclasses.replace(calm, paused="1 of 2 voters are reachable", committed_view=3, votes=votes)
    console = PlainConsole(width=160, record=True, file=open("/dev/null", "w"))  # noqa: SIM115
    console.print(render_status(paused))
    text = console.export_text()
    assert "PAUSED: 1 of 2 voters are reachable" in text
    assert "view 3: 1 of 2 participants are lost: ben (cannot be reached)" in text
    console.file.close()


def test_a_pause_is_marked_as_a_problem_until_the_run_continues() -> None:
    pause = LongPause(10.0, Severity.WARNING, reason="no quorum")
    assert tone(pause.to_dict()) == "bad"
    pause.ended = 31.0
    assert tone(pause.to_dict()) == "good"
    assert tone(Notice(10.0, Severity.ERROR, ended=10.0, text="the disk is full").to_dict()) == "bad"
    assert tone(Notice(10.0, Severity.INFO, ended=10.0, text="ann has joined").to_dict()) == "note"
