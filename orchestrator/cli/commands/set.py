"""`tessera set` changes settings of a run while it trains."""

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
    OWNER_HELP,
    RUN_HELP,
)


def declare(commands: Commands) -> None:
    """Declare the command."""
    change = commands.add(
        "set",
        _set,
        "Change a next-token run as it trains, such as its learning rate, batch or end (club trustees must agree).",
        "tessera set my-run optimizer.lr=1e-4 train.num_microbatches=64",
        "tessera set my-run optimizer.decay_start=now train.steps=+2000",
        "tessera set my-run 'data.mix=[{source: /data/web, weight: 3}, {source: /data/code}]'",
        group=Group.CLUSTER,
    )
    complete_with(change.add_argument("run", nargs="?", default="", help=RUN_HELP), complete_run)
    change.add_argument("set", nargs="*", metavar="section.key=value", help="new values; without any, list the changes")
    change.add_argument("--yes", action="store_true", help="do not ask before a large jump")
    change.add_argument("--owner", default="", metavar="FOLDER", help=OWNER_HELP)
    change.add_argument("--address", default="", help=ADDRESS_HELP)
    change.set_defaults(finish_parsing=_take_first_setting)


def _take_first_setting(options: argparse.Namespace, rest: list[str]) -> list[str]:
    """Move a setting that was parsed as the run id back among the settings.

    The id may be left out, which means the newest run, and argparse then takes the first setting for it.
    """
    if "=" in options.run:
        options.set = [options.run, *options.set]
        options.run = ""
    return rest


def _set(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.operate.set_settings import set_settings

    return set_settings(options.run, options.set, options.address, options.owner, console, asks=not options.yes)
