"""The commands that show Tessera on this machine: `quickstart` and `open-demo`."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from rich.console import Console

from orchestrator.cli.completion import complete_assignment, complete_with
from orchestrator.cli.declaring import Subcommands, above_zero, add_command, add_config_arguments

if TYPE_CHECKING:
    from orchestrator.config.run_config import RunConfig


def add_commands(commands: Subcommands) -> None:
    """Declare the commands of this module."""
    _add_quickstart(commands)
    _add_open_demo(commands)


def _add_quickstart(commands: Subcommands) -> None:
    quickstart = add_command(
        commands,
        "quickstart",
        _quickstart,
        "Train a tiny model with several peers, kill one, add one, and compare the losses with one process.",
        "tessera quickstart",
        "tessera quickstart train.steps=400",
    )
    add_config_arguments(quickstart)
    quickstart.add_argument("--verbose", action="store_true", help="print every event as each participant reports it")
    quickstart.add_argument("--trace", metavar="FILE", help=argparse.SUPPRESS)
    quickstart.add_argument("--trace-speed", type=float, default=1.0, help=argparse.SUPPRESS)


def _quickstart(options: argparse.Namespace, console: Console) -> int:
    import dataclasses

    from orchestrator.cli.config_commands import check_trace_speed, with_trace
    from orchestrator.cli.demos.quickstart import run_quickstart
    from orchestrator.cli.demos.quickstart_config import load_quickstart
    from orchestrator.run.participants.report import Watch
    from tessera import runs
    from tessera.dry_run import check_run, print_settings
    from tessera.own_parts import prepared

    files = [options.config] if isinstance(options.config, str) else options.config or []
    settings = [*["telemetry.verbose=true"] * options.verbose, *["churn=[]"] * bool(options.trace), *options.set]
    quickstart = load_quickstart(files, settings)
    if options.dry_run:
        check_run("simulate", quickstart.config)
        if options.trace:
            check_trace_speed(options.trace_speed)
        return print_settings(quickstart.config)
    config = prepared(quickstart.config)
    if options.trace:  # `scripts/quickstart` takes the options of `simulate`
        config = with_trace(config, options.trace, options.trace_speed)

    def simulate(config: RunConfig, watch: Watch) -> int:
        watcher = runs.command_watcher(config, console)
        watcher.also_watch = watch
        return runs.run("simulate", config, options.command_line, console, watcher)

    return run_quickstart(dataclasses.replace(quickstart, config=config), simulate, console)


def _add_open_demo(commands: Subcommands) -> None:
    demo = add_command(
        commands,
        "open-demo",
        _open_demo,
        "Try an open run on this machine, with a lab under Ray, strangers, the public page and an exact control.",
        "tessera open-demo",
        "tessera open-demo train.steps=800 --minutes 45",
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
