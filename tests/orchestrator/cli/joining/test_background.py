"""Taking part for weeks: services, pauses and waiting."""

from __future__ import annotations

import configparser
import io
import math
import shlex
import sys
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from unittest import mock

import pytest

from actors.limits.allowance import LEAVE, LEFT_FOR_LIMIT, Allowance
from actors.limits.config import LimitsConfig
from actors.participant.process_lifetime import ProcessLifetime
from actors.participant.storage.state_dir import joined_folder
from orchestrator.cli.main import main
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run.local.join_lock import only_join
from orchestrator.tickets.joining import background
from orchestrator.tickets.joining.background import Waiting, comes_back, service_unit


@pytest.fixture(autouse=True)
def joined(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of a joined run."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    folder = joined_folder("a-run", "amber-otter")
    folder.mkdir(parents=True)
    return folder


def waiting(sleep: Callable[[float], None], said: io.StringIO | None = None) -> Waiting:
    return Waiting(
        joined_folder("a-run", "amber-otter"), lambda why: None, PlainConsole(file=said or io.StringIO()), sleep
    )


def test_a_command_that_waits_is_the_only_one_and_can_be_seen_and_ended(
    joined: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def meanwhile(seconds: float) -> None:
        with pytest.raises(ConfigError, match="tessera leave a-run amber-otter"), only_join(joined):
            pass
        assert main(["status"]) == 0 and "and waits: it is paused" in capsys.readouterr().out
        assert main(["leave", "a-run", "amber-otter"]) == 0

    main(["pause"])
    with only_join(joined) as note, pytest.raises(KeyboardInterrupt):
        Waiting(joined, note, PlainConsole(file=io.StringIO()), meanwhile).until_allowed(
            Allowance(LimitsConfig(), joined)
        )
    assert main(["resume"]) == 0 and "after the next `tessera join`" in capsys.readouterr().out
    with only_join(joined):
        assert not (joined / LEAVE).exists()


@pytest.mark.parametrize(
    ("outcome", "facts", "worked_s", "expected"),
    [
        ("stopped", [LEFT_FOR_LIMIT], 1, True),  # also if the pause is over by now
        ("stopped", [], 1, False),
        ("stopped", [LEFT_FOR_LIMIT, "Ctrl+C"], 1, False),
        ("stopped", [LEFT_FOR_LIMIT, LEAVE], 1, False),
        ("finished", [LEFT_FOR_LIMIT], 1, False),
        ("failed", ["background"], 3600, True),
        ("failed", ["background"], 60, False),
        ("failed", [], 3600, False),
    ],
)
def test_when_a_command_comes_back(
    joined: Path, monkeypatch: pytest.MonkeyPatch, outcome: str, facts: list[str], worked_s: float, expected: bool
) -> None:
    for fact in facts:
        (joined / fact).touch()
    monkeypatch.setattr(background.INTERRUPTED, "is_set", lambda: "Ctrl+C" in facts)
    if "background" in facts:
        monkeypatch.setenv(background.STARTED_AGAIN, "1")
    assert comes_back(joined, outcome, worked_s) is expected


def test_an_abbreviated_option_is_refused_because_each_child_would_get_it_too() -> None:
    with pytest.raises(SystemExit):
        main(["join", "tessera1-x", "--back"])


def test_a_paused_machine_waits_until_it_is_resumed(joined: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["pause"]) == 0
    allowance, said, slept = Allowance(LimitsConfig(), joined), io.StringIO(), []

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        if len(slept) == 3:
            main(["resume", "a-run"])

    waiting(sleep, said).until_allowed(allowance)
    assert len(slept) == 3 and said.getvalue().count("This machine waits: it is paused") == 1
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
    assert unit["Service"]["OOMPolicy"] == "continue", "a shard that the kernel has killed is replaced"


def test_hours_are_those_of_this_machine(joined: Path) -> None:
    hour = datetime.now().hour
    now = LimitsConfig(hours=f"{hour}-{(hour + 2) % 24}")
    waiting(lambda seconds: pytest.fail("it waits")).until_allowed(Allowance(now, joined))


@pytest.mark.slow
def test_after_a_pause_a_machine_waits_a_day_for_its_line() -> None:
    said, slept, down = io.StringIO(), [], ConfigError("No answer.")
    find = mock.Mock(side_effect=[down, down, ["host:1"]])
    assert waiting(lambda seconds: None, said).until_reachable(find) == ["host:1"]
    assert said.getvalue() == "This machine waits: No answer. Ctrl+C ends the command.\n"
    with pytest.raises(ConfigError):
        waiting(slept.append).until_reachable(mock.Mock(side_effect=down))
    assert sum(slept) == 24 * 3600


@pytest.mark.parametrize(("decision", "patience_s"), [("", 60), ("1:ab", 24 * 3600)])
def test_a_joiner_with_a_ticket_outlasts_a_dropped_line(decision: str, patience_s: int) -> None:
    runtime = mock.Mock(alone=True, joining=True, **{"log.ended_at": None, "spec.mesh.trusted_decision": decision})
    runtime.lease_until = math.inf
    runtime.spec.site.is_awaited = False
    for hosted in (False, True):  # the members of a hosted run wait without a limit
        runtime.waits_alone = hosted
        found = [ProcessLifetime(0.0).is_over(runtime, patience_s + more) for more in (0, 1)]
        assert found == [False, not hosted]


def test_status_says_paused_before_the_participant_has_left(joined: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with only_join(joined):
        assert main(["status"]) == 2 and "it may be starting" in capsys.readouterr().err
        main(["pause"])
        assert main(["status"]) == 0 and "and waits: it is paused" in capsys.readouterr().out
        assert main(["status", "--json"]) == 0 and '"phase": "waiting"' in capsys.readouterr().out
        assert main(["status", "another-run"]) == 2
