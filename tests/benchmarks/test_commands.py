"""`scripts/bench commands` leaves no command out, and its long history is one that the product accepts."""

from __future__ import annotations

import json
from argparse import Namespace
from collections import Counter
from types import SimpleNamespace
from unittest import mock

import pytest

from benchmarks.commands import terminal
from benchmarks.commands.command import ENDLESS, PARTS
from benchmarks.commands.records import MICROBATCHES, write_training
from orchestrator.cli.main import main
from orchestrator.ledger.decision_lines import LineReader
from tests.system.commands.ended import all_commands


def test_every_command_is_timed_or_has_a_reason_why_it_does_not_end_by_itself():
    timed = [command for commands in PARTS.values() for command in commands]
    assert Counter([*timed, *ENDLESS]) == Counter(all_commands()), "Time it in benchmarks/commands/, or say why not."
    assert all(ENDLESS.values())


def test_a_command_alternates_with_its_control_and_one_that_a_part_forgets_is_named(tmp_path, monkeypatch):
    seconds = iter([1, 4, 3, 4, 9, 10])
    monkeypatch.setattr(terminal, "FamilyClock", lambda: mock.Mock(seconds=lambda: next(seconds)))
    user = mock.Mock(folder=tmp_path, **{"spawn.return_value.wait.return_value": 0})
    options = Namespace(only=["eval", "chat"], repeats=3, tree=None)
    shell = terminal.Terminal(SimpleNamespace(host=user), "models", options)
    shell.repeat(["generate", "model"], "small")
    shell.repeat(["eval", "model"], "small", controls={"control": "pass"})
    assert shell.figures == {"eval_small_s": 3, "eval_small_over_control": 0.75}
    with pytest.raises(RuntimeError, match=r"not timed: chat\."):
        shell.check_all_timed()


@pytest.mark.slow
@pytest.mark.parametrize("command", ["verify", "shares"])
def test_a_decision_is_read_at_most_four_times_however_many_cuts_follow(command, tmp_path, capsys):
    steps = 24
    cuts = 8
    folder = write_training(tmp_path, steps, steps // cuts)
    with mock.patch.object(LineReader, "decision", autospec=True, side_effect=LineReader.decision) as reading:
        assert main([command, str(folder), "--json"]) == 0
    assert reading.call_count <= 4 * (steps + cuts)
    printed = json.loads(capsys.readouterr().out)
    if command == "verify":
        assert all(one["confirmed"] == one["work"] for one in printed["contributions"])
        assert [one["microbatches"] for one in printed["contributions"]] == [steps * MICROBATCHES // 2] * 4
    else:
        assert len(printed["contributors"]) == 4
