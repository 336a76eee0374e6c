"""`tessera join` with a public line: hands the role of a contributor to the runner."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial

from rich.console import Console

from actors.participant.storage.state_dir import joined_folder
from actors.transport.security.identity import Identity
from checkpoint.compat.moved import moved_name
from orchestrator.cli.joining.join import How
from orchestrator.joining.account import own_account
from orchestrator.joining.background import Waiting, service_unit, start_in_background
from orchestrator.joining.contributor import ContributorRole, limits_config
from orchestrator.joining.door_queue import RunFinishedError
from orchestrator.joining.runner import join_checked
from orchestrator.joining.system import RunningSystem
from orchestrator.run.public.client import DoorClient, exchange_over_tcp
from orchestrator.run.public.line import PublicLine
from orchestrator.telemetry.terminal.contributor import standing_line
from tessera.process_system import ProcessSystem

STOPPED = 130


def contribute(
    line: PublicLine,
    name: str,
    account_file: str,
    settings: Sequence[str],
    how: How,
    console: Console,
    block: str = "",
    system: RunningSystem | None = None,
    exchange: Callable[[str, bytes, int], bytes] = exchange_over_tcp,
) -> int:
    """Contribute until the run is finished or the user ends the command; return the exit code.

    For each further start of the run, the process re-executes itself and does not return. A simulation hands in its
    own `system`, and the `exchange` of `DoorClient`.

    Raises ConfigError if this machine misses a minimum, or if the run refuses it for good.
    """
    own = limits_config(settings)
    account = own_account(name, account_file)
    if how is How.SERVICE:
        sys.stdout.write(service_unit(line.run_id, final_code=2))
        return 0
    machine = system or ProcessSystem("tessera join")
    folder = joined_folder(line.run_id, account.name)

    def role(waiting: Waiting) -> ContributorRole:
        key = Identity.load_or_create(account.identity.folder / "machines" / line.owner[:16])
        client = DoorClient(line, account.name, account.identity, key, exchange=exchange)
        return ContributorRole(client, settings, waiting, machine, block)

    try:
        code = join_checked(folder, own, role, console, machine, only_check=how is How.BACKGROUND)
    except RunFinishedError:
        text = f"Run {line.run_id} has finished. Thank you. {standing_line(folder)}".rstrip()
        console.print(text, highlight=False, markup=False, soft_wrap=True)
        return 0
    except KeyboardInterrupt:
        return STOPPED
    return start_in_background(line.run_id, account.name, console) if how is How.BACKGROUND else code


__getattr__ = partial(moved_name, __name__)
