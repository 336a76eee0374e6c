"""`tessera ticket` lets one more participant join a run, from any machine."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.completion import (
    complete_run,
    complete_with,
)
from orchestrator.cli.declaring import Commands, Group, typed_options
from orchestrator.cli.shared_flags import (
    ADDRESS_HELP,
    OWNER_HELP,
    RUN_HELP,
)


def declare(commands: Commands) -> None:
    """Declare the command."""
    ticket = commands.add(
        "ticket",
        _ticket,
        "Print a command with which one more participant joins a run (owner or delegate).",
        "tessera ticket --name Ada",
        "tessera ticket 1217-093000-otter",
        "tessera ticket open-8b --public",
        group=Group.LABS,
    )
    complete_with(ticket.add_argument("run", nargs="?", default="", help=RUN_HELP), complete_run)
    ticket.add_argument("--name", default="", help="of the person who gets it (default: a made-up name)")
    ticket.add_argument("--days", type=int, default=90, metavar="N", help="how long it is valid unless it is renewed")
    ticket.add_argument(
        "--machines", type=int, default=1, metavar="N", help="print N tickets with one share of the model together"
    )
    ticket.add_argument(
        "--source", default="", metavar="URL", help="also print a line that installs Tessera from this git URL or wheel"
    )
    ticket.add_argument("--site", default="", metavar="NAME", help="count it for the share of this site (owner only)")
    ticket.add_argument("--owner", default="", metavar="FOLDER", help=OWNER_HELP)
    ticket.add_argument("--delegate", default="", metavar="FOLDER", help="what `tessera delegate` has written")
    ticket.add_argument("--address", default="", help=ADDRESS_HELP)


def _ticket(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.tickets.operate.ticket import TicketOptions, print_tickets

    print_tickets(typed_options(TicketOptions, options))
    return 0
