"""The commands with which an owner manages tickets: `revoke`, `renew` and `delegate`."""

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
    """Declare the commands."""
    revoke = commands.add(
        "revoke",
        _revoke,
        "Remove participants from a run for good, or take back tickets that nobody has used yet (run owner only).",
        "tessera revoke 1217-093000-otter amber-bear",
        group=Group.LABS,
    )
    complete_with(revoke.add_argument("run", help="run id"), complete_run)
    revoke.add_argument("names", nargs="+", metavar="NAME", help="of a participant, or of a delegate")
    renew = commands.add(
        "renew",
        _renew,
        "Extend the tickets of the participants that serve a stage now (run owner only).",
        "tessera renew",
        group=Group.LABS,
    )
    complete_with(renew.add_argument("run", nargs="?", default="", help=RUN_HELP), complete_run)
    delegate = commands.add(
        "delegate",
        _delegate,
        "Let another person print tickets (run owner only).",
        "tessera delegate 1217-093000-otter lab",
        group=Group.LABS,
    )
    complete_with(delegate.add_argument("run", help="run id"), complete_run)
    delegate.add_argument("name", metavar="NAME", help="the names of that person's tickets begin with it")
    delegate.add_argument("--out", default="", metavar="FOLDER", help="new folder for the key (default: NAME)")
    delegate.add_argument(
        "--separate", action="store_true", help="give each of its tickets a share of the model, not all together"
    )
    for command in (revoke, renew, delegate):
        command.add_argument("--owner", default="", metavar="FOLDER", help=OWNER_HELP)
    for command in (revoke, renew):
        command.add_argument("--address", default="", help=ADDRESS_HELP)


def _revoke(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.tickets.operate.owner import revoke

    return revoke(options.run, options.names, options.address, options.owner, console)


def _renew(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.tickets.operate.owner import renew

    return renew(options.run, options.address, options.owner, console)


def _delegate(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.tickets.operate.owner import delegate

    return delegate(options.run, options.name, options.out, options.owner, console, separate=options.separate)
