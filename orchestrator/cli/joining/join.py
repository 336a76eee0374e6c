"""`tessera join`: takes part in a run that is under way, with a ticket and nothing else."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from datetime import datetime
from enum import StrEnum
from functools import partial
from pathlib import Path

from rich.console import Console

from actors.interface.config import MeshConfig
from actors.limits.allowance import Allowance
from orchestrator.doctor.command import check_before_joining, show_connection
from orchestrator.doctor.greeting import check_reachable
from orchestrator.joining.background import (
    STARTED_AGAIN,
    Waiting,
    comes_back,
    service_unit,
    start_again,
    start_in_background,
)
from orchestrator.joining.ticket_config import REPORTS as REPORTS
from orchestrator.joining.ticket_config import WHAT_IS_SENT as WHAT_IS_SENT
from orchestrator.joining.ticket_config import advertised as advertised
from orchestrator.joining.ticket_config import greeter as greeter
from orchestrator.joining.ticket_config import is_renewed as is_renewed
from orchestrator.joining.ticket_config import joining_config as joining_config
from orchestrator.joining.ticket_config import known_addresses as known_addresses
from orchestrator.joining.ticket_config import prepare as prepare
from orchestrator.joining.ticket_config import with_corpus_if_there as with_corpus_if_there
from orchestrator.output.standard_streams import finish_output
from orchestrator.run.interrupts import end_with_terminal
from orchestrator.run.local.join_lock import joined_folder, only_join
from orchestrator.run.local.sleep import WorkClock
from orchestrator.run.participants.guest_store import with_store_if_there
from orchestrator.run.participants.tickets import Ticket
from tessera import runs
from tessera.consent import check_consent


class How(StrEnum):
    """How a machine takes part."""

    HERE = "here"
    """In this terminal."""
    BACKGROUND = "background"
    """Without a terminal."""
    SERVICE = "service"
    """Not now: print the systemd unit that does it."""


def join_run(text: str, settings: Sequence[str], how: How, command_line: str, console: Console, block: str = "") -> int:
    """Join the run of a ticket, and work until it ends or Ctrl+C; return the exit code.

    `tessera join` calls it for every run but a club's, which goes through `orchestrator/hosting/runner.py`. It locks
    the participant's folder, checks the machine and the connection, waits for the allowed hours, and starts a driver.
    To rejoin, as after a usage limit or a failure on waking from suspend, the process re-executes itself and does not
    return.

    Raises ConfigError for a ticket or a setting that cannot be used, and if another command runs with the same ticket.

    Args:
        text: the ticket.
        settings: this machine's own, as `key=value`.
        how: in this terminal; in the background (returns once started); or only print a systemd unit.
        command_line: recorded in the run's report.
        console: for progress.
        block: from `--allow-block`: the custom model block whose code the user allows to run on this machine.
    """
    ticket = Ticket.decode(text, is_renewed)
    folder = joined_folder(ticket.run_id, ticket.name)
    if how is How.SERVICE:
        check_consent(joining_config(ticket, prepare(ticket), settings).model, folder, block, console)
        sys.stdout.write(service_unit(ticket.run_id))
        return 0
    with only_join(folder, by_user=STARTED_AGAIN not in os.environ) as note:
        config = joining_config(ticket, prepare(ticket), settings)
        check_consent(config.model, folder, block, console)
        accepting: list[str] = []
        if STARTED_AGAIN not in os.environ:
            check_before_joining(config, console)
            accepting = _find(ticket, folder, config.mesh)
            show_connection(greeter(ticket, folder), accepting, console)
        if how is How.HERE:
            allowance = Allowance(config.limits, folder)
            waiting = Waiting(folder, note, console)
            if not accepting or allowance.reason(datetime.now()):
                waiting.until_allowed(allowance)
                accepting = waiting.until_reachable(partial(_find, ticket, folder, config.mesh))
            return _take_part(ticket, settings, accepting, command_line, console)
    return start_in_background(ticket.run_id, ticket.name, console)


def _find(ticket: Ticket, folder: Path, mesh: MeshConfig) -> list[str]:
    return check_reachable(greeter(ticket, folder), known_addresses(ticket, folder, mesh))


def _take_part(
    ticket: Ticket, settings: Sequence[str], accepting: Sequence[str], command_line: str, console: Console
) -> int:
    """Work, and start this command again if it is to come back. `accepting`: addresses of participants."""
    # this machine may have another address by now
    folder = prepare(ticket)
    clock = WorkClock()
    config = joining_config(ticket, folder, settings)
    end_with_terminal()
    with advertised(config, settings, greeter(ticket, folder), accepting, console) as config:
        console.print(f"Joining run {ticket.run_id} as {ticket.name}. Ctrl+C leaves it.", highlight=False)
        console.print(WHAT_IS_SENT, highlight=False, soft_wrap=True)
        say = partial(console.print, highlight=False, markup=False, soft_wrap=True)
        config = with_store_if_there(config, ticket.settings, ticket.name, say)
        code = runs.run("join", with_corpus_if_there(config, console), command_line, console)
    if comes_back(folder, runs.OUTCOMES[code], clock.awake_s, has_slept=clock.has_slept):
        finish_output(console)
        start_again()
    return code
