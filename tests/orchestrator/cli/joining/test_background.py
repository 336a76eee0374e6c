"""Taking part for weeks: services, pauses and waiting."""

from __future__ import annotations

import configparser
import io
import shlex
import sys
from datetime import datetime
from pathlib import Path
from unittest import mock

import pytest
from rich.console import Console

from actors.limits.allowance import Allowance
from actors.limits.config import LimitsConfig
from actors.participant.process_lifetime import ProcessLifetime
from orchestrator.cli.joining import background
from orchestrator.cli.joining.background import joined_folder, service_unit, wait_until_allowed
from orchestrator.cli.main import main
from orchestrator.config.run_config import ConfigError


@pytest.fixture(autouse=True)
def joined(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of a joined run."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    folder = joined_folder("a-run", "amber-otter")
    folder.mkdir(parents=True)
    return folder


def test_a_paused_machine_waits_until_it_is_resumed(joined: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["pause"]) == 0
    allowance, said, slept = Allowance(LimitsConfig(), joined), io.StringIO(), []

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        if len(slept) == 3:
            main(["resume", "a-run"])

    wait_until_allowed(allowance, Console(file=said, width=200), sleep)
    assert len(slept) == 3 and said.getvalue().count("This machine waits: its owner has paused it") == 1
    assert "takes part in run a-run again" in capsys.readouterr().out


def test_only_a_joined_run_can_be_paused(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["pause", "b-run"]) == 2
    assert capsys.readouterr().err == "tessera: This machine has not joined run b-run.\n"


def test_a_service_runs_the_same_command(monkeypatch: pytest.MonkeyPatch) -> None:
    given = ["python3", "/usr/bin/tessera", "join", "tessera1-x", "--service", "--hours", "22-7", "a=50% b"]
    monkeypatch.setattr(background.sys, "orig_argv", given)
    unit = configparser.ConfigParser(interpolation=None)
    unit.optionxform = str  # type: ignore[assignment, method-assign]
    unit.read_string(service_unit("a-run"))
    command = shlex.split(unit["Service"]["ExecStart"].replace("%%", "%"))
    assert command[0] == sys.executable, "the target of this link does not have the packages of the environment"
    assert Path(command[0]).is_absolute() and command[1:] == [*given[1:4], *given[5:]]
    assert unit["Service"]["KillMode"] == "mixed", "the participant leaves before its processes end"


def test_hours_are_those_of_this_machine(joined: Path) -> None:
    hour = datetime.now().hour
    now = LimitsConfig(hours=f"{hour}-{(hour + 2) % 24}")
    wait_until_allowed(Allowance(now, joined), Console(file=io.StringIO()), lambda seconds: pytest.fail("it waits"))


def test_after_a_pause_a_machine_waits_a_day_for_its_line() -> None:
    said, slept, down = io.StringIO(), [], ConfigError("No answer.")
    find = mock.Mock(side_effect=[down, down, ["host:1"]])
    assert background.wait_until_reachable(find, Console(file=said), lambda seconds: None) == ["host:1"]
    assert said.getvalue() == "No answer. This machine keeps trying.\n"
    with pytest.raises(ConfigError):
        background.wait_until_reachable(mock.Mock(side_effect=down), Console(file=said), slept.append)
    assert sum(slept) == 24 * 3600


@pytest.mark.parametrize(("decision", "patience_s"), [("", 60), ("1:ab", 24 * 3600)])
def test_a_joiner_with_a_ticket_outlasts_a_dropped_line(decision: str, patience_s: int) -> None:
    runtime = mock.Mock(alone=True, joining=True, **{"log.ended_at": None, "spec.trusted_decision": decision})
    assert [ProcessLifetime(0.0).is_over(runtime, patience_s + more) for more in (0, 1)] == [False, True]
