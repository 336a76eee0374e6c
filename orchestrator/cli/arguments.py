"""Builds the parser of the whole command line from the modules `commands_*`, and reads a command line with it."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from orchestrator.cli import (
    commands_club,
    commands_demos,
    commands_members,
    commands_models,
    commands_records,
    commands_running,
    commands_setup,
    commands_slurm,
    commands_training,
    commands_trustee,
    declaring,
)
from orchestrator.cli.declaring import Handler
from orchestrator.cli.overview import OverviewFormatter, grouped_help
from orchestrator.cli.path_arguments import mark_paths
from orchestrator.environment.installation.versions import version_line

MODULES = (
    commands_demos,
    commands_setup,
    commands_training,
    commands_slurm,
    commands_members,
    commands_club,
    commands_running,
    commands_trustee,
    commands_models,
    commands_records,
)
DESCRIPTION = "Train a language model across machines with ordinary network connections. No machine holds all of it."
EPILOG = """examples:
  tessera train --config my-runs/cluster.yaml        train on your Ray cluster
  tessera quickstart                                 see it work
  tessera init                                       write configs into my-runs/
  tessera host --config my-runs/club.yaml            fine-tune with friends
  tessera simulate --config my-runs/quickstart.yaml  try it on this machine
  tessera status --watch                             follow the newest run
  tessera config train                               explain these settings

`tessera COMMAND --help` explains a command and shows an example."""


def argument_parser() -> argparse.ArgumentParser:
    """Return the parser of the whole command line."""
    parser = argparse.ArgumentParser(
        prog="tessera", description=DESCRIPTION, epilog=EPILOG, formatter_class=OverviewFormatter
    )
    parser.add_argument("--version", action="version", version=version_line(), help="print versions and exit")
    _declare_commands(parser)
    mark_paths(parser)
    parser.description = grouped_help(parser)
    return parser


def _declare_commands(parser: argparse.ArgumentParser) -> declaring.Subcommands:
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    for module in MODULES:
        module.add_commands(commands)
    return commands


def handler_of(options: argparse.Namespace) -> Handler:
    """Return the handler of a subcommand. Options that a program has made by hand need only name the `command`."""
    handler: Handler = getattr(options, "handler", None) or (
        _declare_commands(argparse.ArgumentParser()).choices[options.command].get_default("handler")
    )
    return handler


def parse_arguments(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse a command line. Exits with code 2 if it is wrong.

    Unlike argparse, this accepts settings before, between and after options.
    """
    return declaring.parse_with(argument_parser(), arguments)
