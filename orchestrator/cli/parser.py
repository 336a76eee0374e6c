"""Builds the parser of the whole command line from the commands' modules, and reads a command line with it."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from orchestrator.cli.command_modules import offered_by_commands
from orchestrator.cli.declaring import Commands, parse_with
from orchestrator.cli.overview import OverviewFormatter, grouped_help
from orchestrator.cli.path_arguments import mark_paths

DESCRIPTION = "Train a language model across machines with ordinary network connections. No machine holds all of it."
EPILOG = """examples:
  tessera quickstart                                 see it work
  tessera init                                       write configs into my-runs/
  tessera simulate --config my-runs/quickstart.yaml  try it on this machine
  tessera train --config my-runs/cluster.yaml        train on your Ray cluster
  tessera status --watch                             follow the newest run
  tessera export outputs/checkpoints my-model        write the trained model
  tessera config train                               explain these settings

`tessera COMMAND --help` explains a command and shows an example."""


class _PrintVersions(argparse.Action):
    """Prints the versions. Unlike argparse's own action, it reads the packages' metadata only if it is asked to."""

    def __call__(self, parser: argparse.ArgumentParser, options: object, value: object, name: object = None) -> None:
        from orchestrator.environment.installation.versions import version_line

        sys.stdout.write(f"{version_line()}\n")
        parser.exit()


def argument_parser() -> argparse.ArgumentParser:
    """Return the parser of the whole command line."""
    parser = argparse.ArgumentParser(
        prog="tessera", description=DESCRIPTION, epilog=EPILOG, formatter_class=OverviewFormatter
    )
    parser.add_argument(
        "--version", action=_PrintVersions, nargs=0, default=argparse.SUPPRESS, help="print versions and exit"
    )
    commands = Commands(parser)
    for declare in offered_by_commands("declare"):
        declare(commands)
    for extend in offered_by_commands("extend"):  # an extension's flags and cases for the commands of others
        extend(commands)
    mark_paths(parser)
    parser.description = grouped_help(parser)
    return parser


def parse_arguments(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse a command line. Exits with code 2 if it is wrong.

    Unlike argparse, this accepts settings before, between and after options.
    """
    return parse_with(argument_parser(), arguments)
