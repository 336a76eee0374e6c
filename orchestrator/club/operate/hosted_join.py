"""Joins with the ticket of a club: waits for the host's notice, and takes part as that says."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from rich.console import Console

from orchestrator.club import runner
from orchestrator.club.backup import remember_command
from orchestrator.club.system import CommandSystem
from orchestrator.club.this_machine import ThisMachine
from orchestrator.run.local.join_lock import only_join
from orchestrator.tickets.joining.background import service_unit, start_in_background
from orchestrator.tickets.joining.ticket_config import prepare
from orchestrator.tickets.operate.join import LaunchMode
from orchestrator.tickets.ticket import Ticket


def join_hosted(
    ticket: Ticket,
    settings: Sequence[str],
    mode: LaunchMode,
    command_line: str,
    console: Console,
    block: str = "",
    system: CommandSystem | None = None,
    *,
    continues: bool = False,
) -> int:
    """Take part in a club, and return the exit code. Arguments and errors are as for `join_run` and `runner.join`."""
    system = system or ThisMachine(command_line)
    if mode is LaunchMode.HERE:
        return runner.join(ticket, settings, console, system, block, continues=continues)
    folder = prepare(ticket)
    config = system.ticket_config(ticket, folder, settings)
    if mode is LaunchMode.SERVICE:
        sys.stdout.write(service_unit(ticket.run_id))
        return 0
    with only_join(folder):
        system.check_machine(config, console, is_guest=True)
        remember_command(folder, ["join", ticket.encode(), *settings])
    return start_in_background(ticket.run_id, ticket.name, console)
