"""Joins with a public line: hands the role of a contributor to the runner."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence

from rich.console import Console

from actors.transport.connections.proxy import use_proxy
from orchestrator.open_run.admission.client import DoorClient, exchange_over_tcp
from orchestrator.open_run.admission.line import PublicLine
from orchestrator.open_run.contributor.account import own_account, stored_account
from orchestrator.open_run.contributor.cards import (
    SEAT,
    end_cards,
    further_seats,
    note_card,
    own_seat,
    seat_folder,
    seat_key,
)
from orchestrator.open_run.contributor.display import standing_line
from orchestrator.open_run.contributor.door_queue import RunFinishedError
from orchestrator.open_run.contributor.role import ContributorMachine, ContributorRole, ContributorSystem, limits_config
from orchestrator.run.local.join_lock import TakenElsewhereError, present_joins
from orchestrator.tickets.joining.background import Waiting, service_unit, start_in_background
from orchestrator.tickets.joining.runner import join_checked
from orchestrator.tickets.operate.join import LaunchMode

STOPPED = 130


def contribute(
    line: PublicLine,
    name: str,
    account_file: str,
    settings: Sequence[str],
    mode: LaunchMode,
    console: Console,
    block: str = "",
    system: ContributorSystem | None = None,
    exchange: Callable[[str, bytes, int], bytes] = exchange_over_tcp,
) -> int:
    """Contribute until the run is finished or the user ends the command; return the exit code.

    For each further start of the run, the process re-executes itself and does not return. A simulation hands in its
    own `system`, and the `exchange` of `DoorClient`.

    Raises ConfigError if this machine misses a minimum, or if the run refuses it for good.
    """
    own = limits_config(settings)
    use_proxy(own.mesh.proxy)
    machine = system or ContributorMachine("tessera join")
    seat = "" if mode is LaunchMode.SERVICE else own_seat(line.run_id, is_restarted=machine.is_restarted)
    known = stored_account() if name else None
    if known and known.name != name and mode is not LaunchMode.SERVICE and (seat or present_joins(line.run_id)):
        who = "All GPUs of this machine" if seat else "All machines with this home folder"
        console.print(f"{who} contribute as {known.name}.")
        name = ""
    account = own_account(name, account_file)
    if mode is LaunchMode.SERVICE:
        sys.stdout.write(service_unit(line.run_id, final_code=2))
        return 0
    folder = seat_folder(line.run_id, account, seat)

    def role(waiting: Waiting) -> ContributorRole:
        note_card(folder)
        key = seat_key(account, line.owner, seat)
        client = DoorClient(line, account.name, account.identity, key, exchange=exchange)
        return ContributorRole(client, settings, waiting, machine, block)

    try:
        seats = further_seats(seat)
        while True:
            try:
                code = join_checked(folder, own, role, console, machine, only_check=mode is LaunchMode.BACKGROUND)
                break
            except TakenElsewhereError:
                if not (seat := next(seats, "")):
                    raise
                os.environ[SEAT] = seat  # the command keeps it when it starts again
                folder = seat_folder(line.run_id, account, seat)
    except RunFinishedError:
        text = f"Run {line.run_id} has finished. Thank you. {standing_line(folder)}".rstrip()
        console.print(text)
        return 0
    except KeyboardInterrupt:
        return STOPPED
    finally:
        end_cards()
    return start_in_background(line.run_id, folder.name, console) if mode is LaunchMode.BACKGROUND else code
