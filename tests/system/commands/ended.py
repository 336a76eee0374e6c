"""Which commands exist, and which of them have ended well in a test."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys

from benchmarks.testbed.loopback_club import loopback_club
from orchestrator.cli.main import main
from orchestrator.cli.overview import subcommands
from orchestrator.cli.parser import argument_parser

STOPPED = 130
"""The exit code of a command that runs until it is ended."""


def all_commands(parser=None):
    """Return the names of all commands. Each action counts as one, such as `keys new` and `trustee approve`."""
    names = set()
    for name, command in subcommands(parser or argument_parser()).items():
        actions = all_commands(command)
        for argument in command._actions:
            if argument.dest == "action" and argument.choices:
                actions |= set(argument.choices)
        names |= {f"{name} {action}" for action in actions} or {name}
    return names


def end(process: subprocess.Popen, timeout_s: float) -> int:
    """Press Ctrl+C, and return the exit code."""
    process.send_signal(signal.SIGINT)
    return process.wait(timeout_s)


class Ended:
    """Runs commands, and collects the names of those that have ended well."""

    def __init__(self, folder, variables):
        self.names = set()
        self._folder = folder
        self._variables = variables

    def here(self, *arguments):
        """Run a command in this process."""
        assert main(arguments) == 0
        self._note(arguments)

    @contextlib.contextmanager
    def homes(self, *names, variables=None):
        """Yield people with a home folder each. Without other variables, their commands are forks."""
        homes = {name: self._folder / name for name in names}
        with loopback_club(homes, self._variables if variables is None else variables) as people:
            yield people
            for person in people.friends:
                for process in person.started:
                    if process.poll() in (0, STOPPED) and process.args[:3] == [sys.executable, "-m", "orchestrator"]:
                        self._note(process.args[3:])

    def _note(self, arguments):
        if not {"--help", "--dry-run"} & set(arguments):
            self.names |= {arguments[0], " ".join(arguments[:2])}
