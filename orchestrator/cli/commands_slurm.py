"""The command that a Slurm job runs: `slurm`."""

from __future__ import annotations

import argparse
from functools import partial

from rich.console import Console

from orchestrator.cli.declaring import Subcommands, add_command, parse_with


def add_commands(commands: Subcommands) -> None:
    """Declare the commands of this module."""
    slurm = add_command(
        commands,
        "slurm",
        partial(_slurm, commands),
        "Train, host or join on the nodes of a Slurm job, which can requeue itself at its time limit.",
        "tessera slurm train --config my-runs/cluster.yaml",
        "tessera slurm host --config my-runs/new_model_club.yaml --expect 4 --relay server.example.org",
        "tessera slurm join --ticket-file tickets.txt",
    )
    slurm.add_argument("action", choices=("train", "host", "join"), help="the command that the job stands for")
    slurm.add_argument("arguments", nargs=argparse.REMAINDER, metavar="ARGUMENT", help="those of that command")


def _slurm(commands: Subcommands, options: argparse.Namespace, console: Console) -> int:
    inner = parse_with(commands.choices[options.action], options.arguments)
    inner.command_line = options.command_line
    if options.action == "train":
        from orchestrator.cli.config_commands import slurm_train_command

        return slurm_train_command(inner, console)
    from orchestrator.cli.commands.slurm import host_in_job, join_in_job

    if options.action == "host":
        return host_in_job(inner, options.arguments, console)
    return join_in_job(inner, options.arguments, console)
