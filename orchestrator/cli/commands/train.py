"""`tessera train` and `tessera simulate` train with a run config, and `tessera reference` does so in one process."""

from __future__ import annotations

import argparse
import dataclasses
import math
from typing import TYPE_CHECKING

from rich.console import Console

from orchestrator.cli.declaring import Commands, Group
from orchestrator.cli.shared_flags import (
    add_config_arguments,
    add_verbose,
    read_config,
    with_verbose,
)

if TYPE_CHECKING:
    from orchestrator.config.run_config import RunConfig


def declare(commands: Commands) -> None:
    """Declare the commands."""
    simulate = commands.add(
        "simulate",
        _simulate,
        "Train on this machine with several participants, whose network links can be emulated.",
        "tessera simulate --config my-runs/quickstart.yaml",
        "tessera simulate --config my-runs/quickstart.yaml train.steps=20 'data.source=/my/texts/*.txt'",
        "tessera simulate --config my-runs/quickstart.yaml 'faults=[kill leader at step 5]'",
        "tessera simulate --config my-runs/quickstart.yaml --dry-run",
        group=Group.FIRST,
    )
    add_config_arguments(simulate)
    simulate.add_argument(
        "--trace", metavar="FILE", help="replay machines that join and fail, from lines `milliseconds,add|remove,node`"
    )
    simulate.add_argument(
        "--trace-speed", type=float, default=1.0, metavar="FACTOR", help="replay the trace FACTOR times as fast"
    )
    add_verbose(simulate)

    train = commands.add(
        "train",
        _train,
        "Train on an existing Ray cluster.",
        "tessera train --config my-runs/cluster.yaml ray.address=auto",
        group=Group.FIRST,
    )
    add_config_arguments(train)
    add_verbose(train)

    reference = commands.add(
        "reference",
        _reference,
        "Train a run's model in one process, for comparison.",
        "tessera reference --config my-runs/quickstart.yaml",
        group=Group.PREPARATION,
    )
    add_config_arguments(reference)
    reference.add_argument(
        "--routes",
        default="",
        metavar="FOLDER",
        help="follow the routes, rounds and changed settings of the run with this output folder "
        "(default: microbatches go to the replicas in turn, to the same one in every stage)",
    )


def _train(options: argparse.Namespace, console: Console) -> int:
    from tessera import runs
    from tessera.dry_run import check_run, print_settings
    from tessera.own_parts import prepared
    from tessera.source_process import source_writer

    config = with_verbose(read_config("train", options), options)
    if options.dry_run:
        check_run("train", config)
        return print_settings(config)
    config = prepared(config, source_writer("train", config))
    return runs.run_command("train", config, options.command_line, console)


def _simulate(options: argparse.Namespace, console: Console) -> int:
    from tessera import runs
    from tessera.dry_run import check_run, print_settings
    from tessera.own_parts import prepared
    from tessera.source_process import source_writer

    config = with_verbose(read_config("simulate", options), options)
    if options.trace and not 0 < options.trace_speed < math.inf:
        raise ValueError(f"--trace-speed {options.trace_speed:g} must be a number above 0.")
    if options.dry_run:
        check_run("simulate", config)
        return print_settings(config)
    config = prepared(config, source_writer("simulate", config))
    if options.trace:
        config = _with_trace(config, options.trace, options.trace_speed)
    return runs.run_command("simulate", config, options.command_line, console)


def _with_trace(config: RunConfig, path: str, speed: float) -> RunConfig:
    """Return the config with the joins and removals of a trace. Raises ValueError if the file is not a trace."""
    from checkpoint.storage.user_folders import absolute_path
    from orchestrator.config.scenarios.trace import churn_from_trace, read_trace
    from orchestrator.run.participants.specs import initial_participants
    from orchestrator.run.preparation.resolve import resolve_config

    events = read_trace(absolute_path(path, "--trace"))
    resolved = resolve_config(config)
    names = [name for name, _, _ in initial_participants(resolved)]
    churn = [*config.churn, *churn_from_trace(events, names, speed)]
    # Keep only the run id of `resolved`. The run resolves the original settings itself, and reports those it replaces.
    return dataclasses.replace(config, run_id=resolved.run_id, churn=churn)


def _reference(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.config.paths import REPORT
    from tessera import runs
    from tessera.dry_run import check_run, print_settings
    from tessera.own_parts import prepared

    config = read_config("reference", options, follows=options.routes)
    if options.dry_run:
        check_run("reference", config)
        return print_settings(config)
    return runs.run("reference", prepared(config, places=REPORT), options.command_line, console, routes=options.routes)
