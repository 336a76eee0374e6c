"""Every command has a test in `tests/system/commands/`, which runs it to its end."""

from __future__ import annotations

import ast
from pathlib import Path

from tests.system.commands.ended import all_commands

ROOT = Path(__file__).parents[2]


def marked_commands():
    """Yield the names in the markers of the commands' tests. Importing the tests would load torch."""
    for path in (ROOT / "tests" / "system" / "commands").glob("test_*.py"):
        assert "skip" not in path.read_text(), "These tests run on every machine."
        for function in ast.parse(path.read_text()).body:
            for marker in getattr(function, "decorator_list", ()):
                if ast.unparse(marker).startswith("pytest.mark.commands("):
                    yield from (node.value for node in ast.walk(marker) if isinstance(node, ast.Constant))


def test_every_command_has_a_test():
    assert set(marked_commands()) == all_commands(), "Run each command in a test of tests/system/commands/."


def test_each_action_counts_as_a_command():
    commands = all_commands()
    assert {"trial", "keys new", "slurm join", "trustee approve"} <= commands
    assert not {"keys", "slurm", "trustee"} & commands
