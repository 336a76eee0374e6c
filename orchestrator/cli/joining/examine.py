"""`tessera doctor TICKET`: whether this machine can join the run of a ticket."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Console

from orchestrator.run.doctor.checkup import show_findings
from orchestrator.run.joining.ticket_config import greeter, is_renewed, joining_config, known_addresses, prepare
from orchestrator.run.participants.tickets import Ticket
from sharding.parts import find_part


def examine_ticket(
    text: str, settings: Sequence[str], addresses: Sequence[str], *, as_json: bool, console: Console
) -> int:
    """Check this machine and ask the run's participants whether they accept it; return 1 if there is a problem.

    The ticket stays unused. Raises ConfigError for one that cannot be used.
    """
    ticket = Ticket.decode(text, is_renewed)
    folder = prepare(ticket)
    config = joining_config(ticket, folder, settings)
    for part in config.custom_parts:
        find_part(*part)
    known = [*known_addresses(ticket, folder, config.mesh), *addresses]
    return show_findings(config, known, greeter(ticket, folder), as_json=as_json, console=console, measured=addresses)
