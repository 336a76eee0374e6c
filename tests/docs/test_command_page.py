"""`tessera --help` and docs/commands.md list every command. Running this module writes the page."""

from __future__ import annotations

import re

import pytest

from orchestrator.cli.overview import commands_page, subcommands
from orchestrator.cli.parser import argument_parser
from tests.docs.pages import ROOT

PAGE = ROOT / "docs" / "commands.md"


def test_the_page_is_that_of_the_parser() -> None:
    assert PAGE.read_text() == commands_page(argument_parser()), "Run `python -m tests.docs.test_command_page`."


def test_the_help_has_each_command_once_and_fits_the_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    parser = argument_parser()
    text = parser.format_help()
    listed = re.findall(r"^ {4}([a-z-]+)", text, re.MULTILINE)
    assert sorted(listed) == sorted(subcommands(parser)), "Declare each command with `Commands.add`."
    assert max(map(len, text.splitlines())) <= 80


if __name__ == "__main__":
    PAGE.write_text(commands_page(argument_parser()))
