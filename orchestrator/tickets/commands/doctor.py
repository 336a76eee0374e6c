"""`tessera doctor TICKET` checks this machine for the run of a ticket."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.declaring import Commands, Handler
from orchestrator.environment.arguments.pasted_ticket import is_ticket


def extend(commands: Commands) -> None:
    """Take over the calls that have a ticket."""
    commands.wrap("doctor", _doctor)


def _doctor(options: argparse.Namespace, console: Console, for_config: Handler) -> int:
    if options.set and is_ticket(options.set[0]):
        return _check_for_ticket(options, console)
    return for_config(options, console)


def _check_for_ticket(options: argparse.Namespace, console: Console) -> int:
    """Check this machine, and ask the run's participants whether they accept it. The ticket stays unused."""
    from orchestrator.run.doctor.checkup import show_findings
    from orchestrator.tickets.joining.ticket_config import greeter, is_renewed, joining_config, known_addresses, prepare
    from orchestrator.tickets.ticket import Ticket
    from sharding.parts import find_part

    if options.device:
        raise ValueError("`tessera doctor --device` checks only this machine: leave the ticket out.")
    text, *settings = options.set
    ticket = Ticket.decode(text, is_renewed)
    folder = prepare(ticket)
    config = joining_config(ticket, folder, settings)
    for part in config.custom_parts:
        find_part(*part)
    known = [*known_addresses(ticket, folder, config.mesh), *options.reach]
    return show_findings(
        config, known, greeter(ticket, folder), as_json=options.json, console=console, measured=options.reach
    )
