"""Each command has a handler of its own."""

from __future__ import annotations

import pytest

from orchestrator.cli.overview import subcommands
from orchestrator.cli.parser import argument_parser, parse_arguments
from orchestrator.environment.output.console import PlainConsole


def test_no_two_commands_share_a_handler() -> None:
    handlers = [command.get_default("handler") for command in subcommands(argument_parser()).values()]
    assert len(set(handlers)) == len(handlers) > 30


@pytest.mark.parametrize(("command", "resumes"), [("pause", False), ("resume", True)])
def test_pause_and_resume_differ(command: str, resumes: bool, monkeypatch) -> None:
    monkeypatch.setattr("orchestrator.tickets.joining.background.pause", lambda run, console, resume: (run, resume))
    options = parse_arguments([command, "club"])
    assert options.handler(options, PlainConsole()) == ("club", resumes)


@pytest.mark.parametrize(
    ("line", "name", "value"),
    [
        ("export kept --merge my-model", "folder", "my-model"),
        ("keys new --json alice", "name", "alice"),
        ("leave run --address here Ada Bo", "names", ["Ada", "Bo"]),
    ],
)
def test_a_command_takes_its_last_arguments_also_after_an_option(line: str, name: str, value: object) -> None:
    assert getattr(parse_arguments(line.split()), name) == value


@pytest.mark.parametrize(("line", "needed"), [("export kept", "a FOLDER"), ("leave run Ada --for-good", "either")])
def test_a_command_refuses_what_argparse_cannot(line: str, needed: str, capsys) -> None:
    with pytest.raises(SystemExit, match="2"):
        parse_arguments(line.split())
    assert f"needs {needed}" in capsys.readouterr().err
