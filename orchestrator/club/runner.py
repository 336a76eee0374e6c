"""`tessera host` and `tessera join` for a club: makes the role of this machine, and hands it to the one runner."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Collection, Sequence
from dataclasses import fields
from pathlib import Path

from rich.console import Console

from actors.interface.errors import problem
from actors.interface.serve_config import SHARED_SERVE_SETTINGS, ServeConfig
from actors.participant.storage.state_dir import joined_folder
from orchestrator.club.folder.club_folder import ClubFolder, club_named
from orchestrator.club.folder.further_boxes import has_one_command, labs_folder
from orchestrator.club.folder.host_record import FILE, Training
from orchestrator.club.folder.lab_seats import with_seat_devices
from orchestrator.club.folder.moved_relay import move_relay, repeats_line
from orchestrator.club.folder.remembered import OF_A_LAB
from orchestrator.club.folder.stored_state import standing_of
from orchestrator.club.formats.approval_files import approve_last_hosted
from orchestrator.club.formats.notice import is_signed_by
from orchestrator.club.guest import GuestCommand
from orchestrator.club.host import HostCommand, HostOptions, replace_command
from orchestrator.club.job_end import begin_guests_job, fetch_held_mail
from orchestrator.club.log.head import stored_head
from orchestrator.club.succession import is_succeeded, own_ticket
from orchestrator.club.switcher import with_switches
from orchestrator.club.switching.cuts import approved_plan, why_unserved
from orchestrator.club.switching.stopping import note_first_start
from orchestrator.club.system import CommandSystem
from orchestrator.config.given import from_argument
from orchestrator.config.loading import as_settings
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.output.standard_streams import finish_output
from orchestrator.run.doctor.device_proof import DeviceError
from orchestrator.run.ending.errors import EXIT_CODES
from orchestrator.run.local.join_lock import running_join
from orchestrator.run.participants.run_settings import flat
from orchestrator.slurm.job import node_count
from orchestrator.slurm.retries import retry_alone
from orchestrator.tickets.joining.background import Waiting, start_other
from orchestrator.tickets.joining.role import Role
from orchestrator.tickets.joining.runner import take_part
from orchestrator.tickets.joining.ticket_config import prepare
from orchestrator.tickets.ticket import Ticket

OF_A_MACHINE = (
    *("local.", "limits.", "telemetry.", "model.pretrained", "mesh.proxy", "mesh.contacts"),
    *(f"serve.{one.name}" for one in fields(ServeConfig) if one.name not in SHARED_SERVE_SETTINGS),
)
"""The settings of a former host that its machine keeps as a guest."""

_OF_A_LABS_NETWORK = (
    "mesh.listen",
    "mesh.advertise",
    "mesh.relays",
    "mesh.relay_",
    "mesh.preemption_",
    "mesh.idle_limit_s",
)
"""A lab keeps these, too. Its `tessera join` comes here as well, which takes them at any other lab."""

_STILL_TRAINING = (
    "As far as this lab knows, the training has not ended, so this job takes part in it. If the job ends with it, "
    "submit it again to train further."
)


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
    if _leaves_it_to_first_node(training.folder, console, system):
        return 0
    if is_succeeded(training):
        return _join_successor(training, config, options, given, console, system)
    if options.serves:
        _check_servable(training)
    if _has_inherited_training(training, options, system):
        if options.changes_version and not system.is_restarted:
            console.print(_STILL_TRAINING)
        return _as_guest(training, config, options, given, console, system)
    if not system.is_restarted and options.changes_version:
        replace_command(config, training, options, given, console, system)
    elif not system.is_restarted and _is_checked_early(training):
        HostCommand(config, training, options, console, lambda text: None, given, system=system).check()

    def role(waiting: Waiting) -> Role:
        is_restarted = system.is_restarted
        if not is_restarted:
            fetch_held_mail(training.folder, system)
            note_first_start(training.folder, system.place, system.clock.wall())
        command = HostCommand(
            config, training, options, console, waiting.note, given, is_restarted=is_restarted, system=system
        )
        return with_switches(command, waiting, config, system, continues=options.continues and not is_restarted)

    return _take_part("host", training.folder, config, given, role, console, system)


def _check_servable(training: Training) -> None:
    """The command would otherwise wait for the other labs first, and then for ever."""
    club = ClubFolder.at(training.folder)
    if club is None or club.notice.labs is None:
        return
    if reason := why_unserved(club.state().labs, training.name):
        raise ConfigError(reason)


def _is_checked_early(training: Training) -> bool:
    """The lock's refusal would advise ending a lab's job, and a lab with several cuts may wait before its role does."""
    club = ClubFolder.at(training.folder) if training.folder.exists() else None
    if club is None or club.notice.labs is None:
        return False
    return running_join(training.folder) is not None or approved_plan(club) is not None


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
        console.print("The club would start again for this. Nothing has changed yet.")
        return 0
    further = " A further version needs new data, other settings, or a version to start from." * options.continues
    console.print(f"The club has this already, so nothing changes.{further}")
    return 1


def join(
    ticket: Ticket,
    settings: Sequence[str],
    console: Console,
    system: CommandSystem,
    block: str = "",
    *,
    continues: bool = False,
) -> int:
    """Do what `tessera join` does with a club's ticket; see `take_part`.

    block: a custom one that the run may use.
    continues: whether a scheduler's job waits for the host's next run, although the training has ended.
    """
    if _leaves_it_to_first_node(joined_folder(ticket.run_id, ticket.name), console, system):
        return 0
    folder = prepare(ticket)
    own = system.ticket_config(ticket, folder, settings)
    given = [key for setting in settings for key in from_argument(setting)]
    if "mesh.contacts" in given and own.mesh.contacts:
        move_relay(folder, own.mesh.contacts[0], is_repeated=repeats_line(system))

    def role(waiting: Waiting) -> Role:
        def check_block(config: RunConfig) -> None:
            system.check_block(config, folder, block, console)

        if not system.is_restarted:
            begin_guests_job(folder, system, continues=continues)
            note_first_start(folder, system.place, system.clock.wall())
        command = GuestCommand(ticket, settings, waiting, console, system, check_block)
        return with_switches(command, waiting, own, system, continues=continues and not system.is_restarted)

    return _take_part("join", folder, own, given, role, console, system)


def _leaves_it_to_first_node(folder: Path, console: Console, system: CommandSystem) -> bool:
    """Whether another node's command is that of the lab. It starts the stage of this node."""
    is_first_box = folder == labs_folder(folder)
    if (is_first_box and not system.is_further_node) or not has_one_command(folder):
        return False
    if not system.is_further_node:
        console.print(f"With several cuts, the job of {labs_folder(folder).name} has all its nodes, so this one ends.")
    return True


def _take_part(
    kind: str,
    folder: Path,
    own: RunConfig,
    given: Collection[str],
    role: Callable[[Waiting], Role],
    console: Console,
    system: CommandSystem,
) -> int:
    """Check the GPUs of a lab's seat, and take part. In a job, a fault of the node is a failure, which is retried."""
    try:
        if not system.is_restarted:
            own = with_seat_devices(own, folder, given, system.free_memory)
        code = take_part(kind, folder, own, role, console, system)
    except (DeviceError, OSError) as error:
        if not system.place.job:
            raise
        console.print(problem(error))
        code = EXIT_CODES["failed"]
    if code == EXIT_CODES["failed"] and _shares_its_step(folder):
        finish_output(console)
        retry_alone(lambda: start_other(sys.argv[1:]), console.print)
    return code


def _shares_its_step(folder: Path) -> bool:
    """Whether the job's other nodes have commands of their own, which would wait for this one's stage."""
    club = ClubFolder.at(folder) if node_count() > 1 else None
    return club is not None and club.notice.labs is not None and not has_one_command(folder)


def _has_inherited_training(training: Training, options: HostOptions, system: CommandSystem) -> bool:
    """Whether the labs switch between cuts in a training that a former host has begun, and the command leaves it so."""
    head = stored_head(training.folder)
    if head is None or not head.state.has_cuts or options.abandons:
        return False
    if is_signed_by(head.state.run.encode(), training.owner().ca_pem):
        return False
    if not options.changes_version:
        return True
    if not system.is_restarted:
        fetch_held_mail(training.folder, system)
    notice = club_named(f"{training.run_id}/{training.name}").notice
    return (
        notice.in_training is not None
        and not standing_of(training.folder, training.folder / training.name, notice).has_finished
    )


def _join_successor(
    training: Training,
    config: RunConfig,
    options: HostOptions,
    given: frozenset[str],
    console: Console,
    system: CommandSystem,
) -> int:
    state = club_named(f"{training.run_id}/{training.name}").state()
    text = f"{state.charter.host} is the host of {training.run_id} now. This machine takes part as a guest."
    console.print(text)
    if state.has_cuts:
        approve_last_hosted(training.folder, state.charters)
        given |= {"telemetry.output"}  # its report goes on
    return _as_guest(training, config, options, given, console, system)


def _as_guest(
    training: Training,
    config: RunConfig,
    options: HostOptions,
    given: frozenset[str],
    console: Console,
    system: CommandSystem,
) -> int:
    """Take part with the key and the certificate that this machine has. It needs no ticket."""
    club = club_named(f"{training.run_id}/{training.name}")
    kept = (*OF_A_MACHINE, *OF_A_LAB, *_OF_A_LABS_NETWORK) if club.notice.labs else OF_A_MACHINE
    own = ((key, value) for key, value in flat(as_settings(config)) if key in given and key.startswith(kept))
    settings = [f"{key}={json.dumps(value)}" for key, value in own]
    return join(own_ticket(training), settings, console, system, continues=options.continues)
