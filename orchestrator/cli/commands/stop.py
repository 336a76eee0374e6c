"""`tessera stop` ends a run after a checkpoint, and `tessera leave` lets participants leave one that continues."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.completion import (
    complete_run,
    complete_with,
)
from orchestrator.cli.declaring import Commands, Group
from orchestrator.cli.shared_flags import (
    ADDRESS_HELP,
    RUN_HELP,
)


def declare(commands: Commands) -> None:
    """Declare the commands."""
    stop = commands.add(
        "stop",
        _stop,
        "Stop a run, even if the process that started it has died. If it saves checkpoints, it tries to write one.",
        "tessera stop 1217-093000-otter",
        group=Group.CLUSTER,
    )
    complete_with(stop.add_argument("run", nargs="?", default="", help=RUN_HELP), complete_run)
    stop.add_argument("--address", default="", help=ADDRESS_HELP)

    leave = commands.add(
        "leave",
        _leave,
        "Ask participants to finish their work and leave a run.",
        "tessera leave 1217-093000-otter amber-bear",
        "tessera leave club --for-good",
        group=Group.LABS,
    )
    complete_with(leave.add_argument("run", help="run id"), complete_run)
    leave.add_argument("names", nargs="*", metavar="NAME", help="participant on this Ray cluster")
    leave.add_argument("--address", default="", help=ADDRESS_HELP)
    leave.set_defaults(finish_parsing=_require_names)


def take_names(options: argparse.Namespace, rest: list[str]) -> list[str]:
    """Add the names that follow an option to those of `leave`, and return the other arguments."""
    options.names += [argument for argument in rest if not argument.startswith("-")]
    return [argument for argument in rest if argument.startswith("-")]


def _require_names(options: argparse.Namespace, rest: list[str]) -> list[str]:
    rest = take_names(options, rest)
    if not options.names:
        raise argparse.ArgumentTypeError("leave needs a NAME")
    return rest


def _stop(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.operate.stop import stop_run

    return stop_run(options.run, options.address, console)


def _leave(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.operate.stop import leave_run

    return leave_run(options.run, options.names, options.address, console)
