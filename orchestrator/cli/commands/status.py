"""`tessera status` shows a run's progress and participants."""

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
    """Declare the command."""
    status = commands.add(
        "status",
        _status,
        "Show a run's progress and participants.",
        "tessera status",
        "tessera status 1217-093000-otter --watch",
        "tessera status https://lab.example/open-8b",
        group=Group.FIRST,
    )
    run_help = f"{RUN_HELP}; or the URL of a public page, with exit code 1 if that run is not healthy"
    complete_with(status.add_argument("run", nargs="?", default="", help=run_help), complete_run)
    status.add_argument("--address", default="", help=ADDRESS_HELP)
    status.add_argument("--via", default="", metavar="NAME", help="ask this participant (default: the first to answer)")
    status.add_argument("--verbose", action="store_true", help="in a club: also show connections, speeds and events")
    status.add_argument("--json", action="store_true", help="print JSON; with --watch, one line per second")
    status.add_argument("--watch", action="store_true", help="update every second until Ctrl+C or the end of the run")


def _status(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.operate.status import show_status

    return show_status(
        options.run,
        options.address,
        via=options.via,
        as_json=options.json,
        watch=options.watch,
        verbose=options.verbose,
        console=console,
    )
