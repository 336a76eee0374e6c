"""`tessera open-demo` shows an open run on this machine."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.completion import (
    complete_assignment,
    complete_with,
)
from orchestrator.cli.declaring import Commands, Group
from orchestrator.cli.shared_flags import (
    above_zero,
)


def declare(commands: Commands) -> None:
    """Declare the command."""
    demo = commands.add(
        "open-demo",
        _open_demo,
        "Try an open run on this machine, with a lab under Ray, strangers, the public page and an exact control.",
        "tessera open-demo",
        "tessera open-demo train.steps=800 --minutes 45",
        group=Group.OPEN_RUNS,
    )
    demo.add_argument(
        "--minutes", type=above_zero(float), default=10.0, metavar="N", help="stop after about this time (default: 10)"
    )
    demo.add_argument("--dry-run", action="store_true", help="print the lab's settings and exit")
    settings = demo.add_argument("set", nargs="*", metavar="section.key=value", help="settings of the lab")
    complete_with(settings, complete_assignment)


def _open_demo(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.open_run.demo.config import load_open_demo
    from orchestrator.open_run.demo.open_demo import run_open_demo
    from tessera.dry_run import check_run, print_settings

    config = load_open_demo(options.set)
    check_run("simulate", config)
    return print_settings(config) if options.dry_run else run_open_demo(config, options.minutes, console)
