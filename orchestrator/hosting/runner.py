"""The one loop around the state machines, for `tessera host`, `tessera join`, `tessera.host` and the simulation.

A command takes part in one run. For the next one it starts again, since Ray cannot be started twice in one process.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

from rich.console import Console

from actors.limits.allowance import Allowance
from actors.transport.security.identity import chain_as_der
from actors.transport.security.vouchers import Voucher
from orchestrator.config.loading import as_settings
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.hosting.folder.club_folder import club_named
from orchestrator.hosting.folder.host_record import FILE, Training
from orchestrator.hosting.guest import HOSTED, GuestCommand
from orchestrator.hosting.host import HostCommand, HostOptions, replace_command
from orchestrator.hosting.host_site import SucceededError
from orchestrator.hosting.life.events import RunEnded
from orchestrator.hosting.succession import is_succeeded
from orchestrator.hosting.system import CommandSystem, Run
from orchestrator.joining.background import Waiting
from orchestrator.joining.ticket_config import prepare
from orchestrator.run.local.join_lock import only_join
from orchestrator.run.participants.invitations import RunData
from orchestrator.run.participants.run_settings import flat
from orchestrator.run.participants.tickets import Ticket

OF_A_MACHINE = ("local.", "limits.", "telemetry.", "serve.listen", "serve.lan", "model.pretrained")
"""The settings of a former host that its machine keeps as a guest."""


class Role(Protocol):
    """`HostCommand` or `GuestCommand`: carries out the effects of its state machine."""

    def site(self) -> AbstractContextManager[RunConfig]:
        """Wait until a run can start, and yield its config."""

    def watching(self, stop: Callable[[], None], steps: Callable[[], int]) -> AbstractContextManager[None]:
        """Do the member's duties beside the block, and call `stop` if the club turns out to be in another run."""

    def ended(self, end: RunEnded) -> bool:
        """Store how the run has ended, and return whether the command has to start again."""


def take_part(
    kind: str, folder: Path, own: RunConfig, role: Callable[[Waiting], Role], console: Console, system: CommandSystem
) -> int:
    """Lock a member's folder, wait for the club's run, take part until it ends here, and return the exit code.

    `host` and `join` below call it, for the commands, the API and the simulation alike. One call is one run. If the
    club goes on with another, `system.ended` starts the command again and this does not return. So whatever the next
    run needs has to be in the folder by then.

    Raises ConfigError if another command has the folder, other ValueErrors and OSError, and KeyboardInterrupt while it
    waits.

    Args:
        kind: `host` or `join`.
        folder: the member's state directory for this club.
        own: has the settings of this machine.
        role: makes the host's or the guest's side, once the folder is locked and work is allowed.
        console: gets what the person is told.
        system: this machine's clock, network, threads and participants.
    """
    with only_join(folder, by_user=not system.is_restarted) as note:
        if not system.is_restarted:
            system.check_machine(own, console, is_guest=kind == "join")
        return take_part_in_locked(kind, Waiting(folder, note, console, system.clock.sleep), own, role, system)


def take_part_in_locked(
    kind: str, waiting: Waiting, own: RunConfig, role: Callable[[Waiting], Role], system: CommandSystem
) -> int:
    """The same for a caller that has locked the folder."""
    with system.command(waiting.folder, own, waiting.console):
        waiting.until_allowed(Allowance(own.limits, waiting.folder))
        end, restarts = _one_run(kind, role(waiting), waiting.console, system)
    return system.ended(waiting.folder, end, waiting.console, restarts=restarts)


def _one_run(kind: str, member: Role, console: Console, system: CommandSystem) -> tuple[RunEnded, bool]:
    try:
        with member.site() as config:
            run: Run = system.run(kind, config, console)
            with member.watching(run.stop, lambda: run.steps):
                end = run.until_ended(config)
    except SucceededError:  # this machine starts again as a guest
        return RunEnded("stopped"), True
    is_unservable = end.outcome == "finished" and bool(config.model.block)
    return end, member.ended(end) and not is_unservable


def host(
    config: RunConfig,
    training: Training,
    options: HostOptions,
    given: frozenset[str],
    console: Console,
    system: CommandSystem,
) -> int:
    """Do what `tessera host` does with a loaded config; see `take_part`. A former host takes part as a guest.

    Args:
        config: with the defaults of a host, and with its custom parts.
        training: as `training_of` has returned it.
        options: of the command.
        given: the keys of the settings that the user has set.
        console: for the person.
        system: of this machine.
    """
    if is_succeeded(training):
        return _join_successor(training, config, given, console, system)
    if not system.is_restarted and options.changes_version:
        replace_command(config, training, options, given, console, system)

    def role(waiting: Waiting) -> Role:
        is_restarted = system.is_restarted
        return HostCommand(
            config, training, options, console, waiting.note, given, is_restarted=is_restarted, system=system
        )

    return take_part("host", training.folder, config, role, console, system)


def check_host(
    config: RunConfig,
    training: Training,
    options: HostOptions,
    given: frozenset[str],
    console: Console,
    system: CommandSystem,
) -> int:
    """Say whether `host` would start another run, and return 0 if so, and else 1. A running command goes on.

    Raises ValueError and OSError for what `host` would refuse.
    """
    if not (training.folder / FILE).exists() or is_succeeded(training):
        raise ConfigError(f"--check is for a club that has begun, and this machine hosts none called {config.run_id}.")
    command = HostCommand(config, training, options, console, lambda text: None, given, system=system)
    if command.asks_for_another_run():
        console.print("The club would start again for this. Nothing has changed yet.", highlight=False)
        return 0
    further = " A further version needs new data, other settings, or a version to start from." * options.continues
    console.print(f"The club has this already, so nothing changes.{further}", highlight=False, soft_wrap=True)
    return 1


def join(ticket: Ticket, settings: Sequence[str], console: Console, system: CommandSystem, block: str = "") -> int:
    """Do what `tessera join` does with a club's ticket; see `take_part`. `block`: a custom one that the run may use."""
    folder = prepare(ticket)

    def role(waiting: Waiting) -> Role:
        def check_block(config: RunConfig) -> None:
            system.check_block(config, folder, block, console)

        return GuestCommand(ticket, settings, waiting, console, system, check_block)

    return take_part("join", folder, system.ticket_config(ticket, folder, settings), role, console, system)


def _join_successor(
    training: Training, config: RunConfig, given: frozenset[str], console: Console, system: CommandSystem
) -> int:
    """Take part as a guest, with the key and the certificate that this machine has. It needs no ticket."""
    charter = club_named(f"{training.run_id}/{training.name}").state().charter
    text = f"{charter.host} is the host of {training.run_id} now. This machine takes part as a guest."
    console.print(text, highlight=False, markup=False, soft_wrap=True)
    addresses = tuple((charter.host, address) for address in charter.contacts)
    authority = chain_as_der(training.identity().ca_path.read_bytes())
    ticket = Ticket(training.run_id, training.name, HOSTED, RunData("", 0, ""), addresses, authority, Voucher(b"", b""))
    own = ((key, value) for key, value in flat(as_settings(config)) if key in given and key.startswith(OF_A_MACHINE))
    return join(ticket, [f"{key}={json.dumps(value)}" for key, value in own], console, system)
