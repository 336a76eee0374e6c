"""The commands with which an owner decides who takes part: `remove-voters` and `pardon`."""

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
)


def declare(commands: Commands) -> None:
    """Declare the commands."""
    _declare_remove_voters(commands)
    _declare_pardon(commands)


def _declare_remove_voters(commands: Commands) -> None:
    remove = commands.add(
        "remove-voters",
        _remove_voters,
        "Remove permanently lost voters so that a run without a quorum can continue (run owner only).",
        "tessera remove-voters 1217-093000-otter amber-bear calm-crane",
        "tessera remove-voters 1217-093000-otter --after 2m",
        group=Group.LABS,
    )
    complete_with(remove.add_argument("run", help="run id"), complete_run)
    remove.add_argument("names", nargs="*", metavar="NAME", help="lost voter (default: only list the lost voters)")
    remove.add_argument(
        "--after",
        metavar="2m",
        help="keep watching, and remove all lost voters whenever the run has had no quorum for this long",
    )
    remove.add_argument("--owner", default="", metavar="FOLDER", help=OWNER_HELP)
    remove.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    remove.add_argument("--address", default="", help=ADDRESS_HELP)


def _remove_voters(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.operate.remove_voters import remove_voters, watch_voters

    voters = (options.run, options.address, options.names)
    if options.after is None:
        return remove_voters(*voters, options.owner, assume_yes=options.yes, console=console)
    return watch_voters(*voters, options.after, options.owner, assume_yes=options.yes, console=console)


def _declare_pardon(commands: Commands) -> None:
    summary = "Let a member that was removed for wrong work take part again (run owner only)."
    pardon = commands.add("pardon", _pardon, summary, "tessera pardon club Ada", group=Group.OPEN_RUNS)
    complete_with(pardon.add_argument("run", help="run id"), complete_run)
    pardon.add_argument("name", help="the member, as `tessera status` names it")
    pardon.add_argument("--owner", default="", metavar="FOLDER", help=OWNER_HELP)
    pardon.add_argument("--address", default="", help=ADDRESS_HELP)


def _pardon(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.operate.pardon import pardon

    return pardon(options.run, options.name, options.address, options.owner, console)
