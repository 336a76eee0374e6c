"""Takes part in a run that is under way, with a ticket and nothing else."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from enum import StrEnum

from rich.console import Console

from actors.participant.storage.state_dir import joined_folder
from orchestrator.tickets.joining.background import (
    Waiting,
    service_unit,
    start_in_background,
)
from orchestrator.tickets.joining.runner import join_checked
from orchestrator.tickets.joining.system import RunningSystem
from orchestrator.tickets.joining.ticket_config import is_renewed, joining_config, prepare
from orchestrator.tickets.joining.ticket_holder import TicketHolder
from orchestrator.tickets.ticket import Ticket


class LaunchMode(StrEnum):
    """How a machine takes part."""

    HERE = "here"
    """In this terminal."""
    BACKGROUND = "background"
    """Without a terminal."""
    SERVICE = "service"
    """Not now: print the systemd unit that does it."""


def join_run(
    text: str, settings: Sequence[str], mode: LaunchMode, system: RunningSystem, console: Console, block: str = ""
) -> int:
    """Join the run of a ticket, and work until it ends or Ctrl+C; return the exit code.

    `tessera join` calls it for a ticket that is not a club's. To rejoin, as after a usage limit or a failure on waking
    from suspend, the process re-executes itself and does not return.

    Raises ConfigError for a ticket or a setting that cannot be used, and if another command runs with the same ticket.

    Args:
        text: the ticket.
        settings: this machine's own, as `key=value`.
        mode: in this terminal; in the background (returns once started); or only print a systemd unit.
        system: this machine, which starts the participant.
        console: for progress.
        block: from `--allow-part`: the custom parts whose code the user allows to run on this machine.
    """
    ticket = Ticket.decode(text, is_renewed)
    folder = joined_folder(ticket.run_id, ticket.name)
    own = joining_config(ticket, prepare(ticket), settings)
    if mode is LaunchMode.SERVICE:
        system.check_block(own, folder, block, console)
        sys.stdout.write(service_unit(ticket.run_id))
        return 0

    def role(waiting: Waiting) -> TicketHolder:
        return TicketHolder(ticket, settings, waiting, system, block)

    code = join_checked(folder, own, role, console, system, only_check=mode is LaunchMode.BACKGROUND)
    return start_in_background(ticket.run_id, ticket.name, console) if mode is LaunchMode.BACKGROUND else code
