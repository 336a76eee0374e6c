"""`tessera quickstart` shows on this machine that a run survives the loss of a participant, and stays exact."""

from __future__ import annotations

import argparse
import dataclasses
from typing import TYPE_CHECKING

from rich.console import Console

from orchestrator.cli.declaring import Commands, Group
from orchestrator.cli.shared_flags import (
    add_config_arguments,
    add_verbose,
)

if TYPE_CHECKING:
    from orchestrator.config.run_config import RunConfig
    from orchestrator.run.participants.report import Watch


def declare(commands: Commands) -> None:
    """Declare the command."""
    quickstart = commands.add(
        "quickstart",
        _quickstart,
        "Train a tiny model with several peers, kill one, add one, and compare the losses with one process.",
        "tessera quickstart",
        "tessera quickstart train.steps=400",
        group=Group.PREPARATION,
    )
    add_config_arguments(quickstart)
    add_verbose(quickstart)


def _quickstart(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.cli.demos.quickstart import run_quickstart
    from orchestrator.cli.demos.quickstart_config import load_quickstart
    from tessera import runs
    from tessera.dry_run import check_run, print_settings
    from tessera.own_parts import prepared

    files = [options.config] if isinstance(options.config, str) else options.config or []
    verbose = ["telemetry.verbose=true"] if options.verbose else []
    quickstart = load_quickstart(files, [*verbose, *options.set])
    if options.dry_run:
        check_run("simulate", quickstart.config)
        return print_settings(quickstart.config)

    def simulate(config: RunConfig, watch: Watch) -> int:
        watcher = runs.command_watcher(config, console)
        watcher.also_watch = watch
        return runs.run("simulate", config, options.command_line, console, watcher)

    return run_quickstart(dataclasses.replace(quickstart, config=prepared(quickstart.config)), simulate, console)
