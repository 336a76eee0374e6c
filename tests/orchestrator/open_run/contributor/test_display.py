"""What a contributor reads in her terminal."""

from dataclasses import replace
from datetime import datetime
from io import StringIO

import pytest

from actors.interface.status import ContributorStatus, RunPhase
from actors.limits.allowance import Allowance
from actors.limits.config import LimitsConfig
from actors.run_events.base import Severity
from actors.steps.consensus.commit_record import FaultEntry
from actors.steps.consensus.details import summary
from actors.steps.shared.faults import Fault
from orchestrator.config.loading import load
from orchestrator.environment.output.console import PlainConsole
from orchestrator.open_run.contributor.display import LINE_S, ContributorDisplay, Standing, activity, standing_line
from orchestrator.open_run.public_page.publisher import _stages
from orchestrator.telemetry.incidents.incident import Notice
from orchestrator.telemetry.terminal.status_view import render_status
from tests.actors.steps.support.builders import commit_record
from tests.orchestrator.open_run.admission.test_service import status_of

MACHINE = "door_Ada-0-803b"
SEAT = ContributorStatus(MACHINE, "account", 3, is_member=True)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"phase": RunPhase.STARTING, "participants": ()}, "connects to the run"),
        ({"phase": RunPhase.STARTING}, "waits for a stage"),
        ({"phase": RunPhase.STARTING, "contributors": (replace(SEAT, is_member=False),)}, "downloads stage 3"),
        ({"contributors": (SEAT,)}, "computes stage 3"),
        ({"contributors": (SEAT,), "phase": RunPhase.PAUSED}, "the run is paused"),
        ({"phase": RunPhase.STOPPED}, "the lab has stopped the run"),
    ],
)
def test_it_says_what_her_machine_does_now(changes, words):
    assert words in activity(status_of(**changes), MACHINE)


@pytest.mark.parametrize("is_live", [False, True])
def test_it_has_her_name_credit_rank_traffic_and_page_and_only_the_incidents_of_her_machine(tmp_path, is_live):
    Standing(1_250_000, 7, 212, "https://lab.example/[open]").write(tmp_path)
    Allowance(LimitsConfig(), tmp_path, always_counts=True).spend(datetime.now(), 3_210_000_000)
    console = PlainConsole(file=StringIO(), width=200, force_terminal=is_live, color_system=None, _environ={})
    display = ContributorDisplay(console, MACHINE, tmp_path, LimitsConfig(gb_per_day=50), is_live=is_live)
    display.status(status_of(contributors=(SEAT,)))
    for text in (f"the run goes on without {MACHINE}: it sleeps", "another replica of stage 1 would help"):
        display.incident(Notice(0.0, Severity.WARNING, text=text))
    display.close("stopped")
    said = console.file.getvalue() + standing_line(tmp_path)
    for words in ("computes stage 3", "credit 1.25M tokens, rank 7 of 212", "3.21 GB of 50 GB sent today"):
        assert words in said
    assert "without Ada's machine: it sleeps" in said and "https://lab.example/[open]" in said
    assert "door_" not in said and "another replica" not in said


def test_a_log_gets_a_line_for_each_change_and_otherwise_few(tmp_path):
    console = PlainConsole(file=StringIO(), width=200)
    now = 0.0
    display = ContributorDisplay(console, MACHINE, tmp_path, LimitsConfig(), clock=lambda: now)
    for now in range(2 * int(LINE_S)):
        display.status(status_of(contributors=(SEAT,), step=now + 1))
    assert len(console.file.getvalue().splitlines()) == 3


def test_terminal_status_and_page_say_why_her_machine_is_suspended_and_what_to_check():
    entry = FaultEntry("peer", MACHINE, Fault.NO_LOG.name, (0, 1), 7, 6, is_suspended=True)
    status = status_of(contributors=(SEAT,), latest=summary(commit_record(8, faults=(entry,))))
    console = PlainConsole(file=StringIO(), width=400, color_system=None, _environ={})
    console.print(render_status(status))
    stages = _stages(load("cluster_configs/runs/open_3b.yaml", []), status)
    for text in (activity(status, MACHINE), console.file.getvalue(), *stages[SEAT.stage].suspensions[:1]):
        assert "suspended for 5 more rounds" in text and Fault.NO_LOG.value in text and Fault.NO_LOG.rule.advice in text
    assert [len(stage.suspensions) for stage in stages] == [0, 0, 0, 1, 0, 0, 0, 0]
