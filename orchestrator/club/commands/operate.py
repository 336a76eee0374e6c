"""`tessera stop`, `leave`, `set`, `ticket` and `revoke` in a club, where they work on its files."""

from __future__ import annotations

import argparse
import time

from rich.console import Console

from actors.participant.storage.state_dir import has_joined
from orchestrator.cli.commands.stop import take_names
from orchestrator.cli.declaring import Commands, Handler, typed_options


def extend(commands: Commands) -> None:
    """Let each command first look whether the user means a club."""
    commands.wrap("stop", _stop)
    commands.wrap("set", _set)
    commands.wrap("revoke", _revoke)

    leave = commands["leave"]
    leave.add_argument(
        "--for-good", action="store_true", help="leave a club: hand over your stage, your copies and your trustee key"
    )
    leave.set_defaults(finish_parsing=_require_names_or_for_good)
    commands.wrap("leave", _leave)

    ticket = commands["ticket"]
    ticket.add_argument(
        "--renew", action="store_true", help="for the club's machine with this --name, whose ticket has ended"
    )
    commands.wrap("ticket", _ticket)


def _stop(options: argparse.Namespace, console: Console, otherwise: Handler) -> int:
    if options.address or not has_joined():
        return otherwise(options, console)
    from orchestrator.club.operate.host_stop import stop_club

    code = stop_club(options.run, console)
    return otherwise(options, console) if code is None else code


def _set(options: argparse.Namespace, console: Console, otherwise: Handler) -> int:
    if options.address or options.owner or not has_joined():
        return otherwise(options, console)
    from orchestrator.club.operate.set_settings import ask_for_change, meant_club

    if (club := meant_club(options.run)) is None:
        return otherwise(options, console)
    return ask_for_change(club, options.set, console, asks=not options.yes)


def _revoke(options: argparse.Namespace, console: Console, otherwise: Handler) -> int:
    if options.address or options.owner or not has_joined():
        return otherwise(options, console)
    from orchestrator.club.operate.host_tickets import revoke_in_club

    return 0 if revoke_in_club(options.run, options.names, console) else otherwise(options, console)


def _require_names_or_for_good(options: argparse.Namespace, rest: list[str]) -> list[str]:
    rest = take_names(options, rest)
    if bool(options.names) == options.for_good:
        raise argparse.ArgumentTypeError("leave needs either a NAME, or --for-good")
    return rest


def _leave(options: argparse.Namespace, console: Console, otherwise: Handler) -> int:
    if not options.for_good:
        return otherwise(options, console)
    from orchestrator.club.people.leaving import leave_for_good

    leave_for_good(options.run, console.print)
    return 0


def _ticket(options: argparse.Namespace, console: Console, otherwise: Handler) -> int:
    if not (options.renew or has_joined()):
        return otherwise(options, console)
    from orchestrator.club.operate.host_tickets import print_club_tickets
    from orchestrator.tickets.operate.ticket import TicketOptions

    if print_club_tickets(typed_options(TicketOptions, options), time.time(), renews=options.renew):
        return 0
    if options.renew:
        raise ValueError("--renew is for the host of a club. `tessera renew` extends the tickets of other runs.")
    return otherwise(options, console)
