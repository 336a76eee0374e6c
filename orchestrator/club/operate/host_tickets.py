"""How a host prints and revokes tickets from her club's files, so that her command need not run."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import replace

from rich.console import Console

from actors.participant.storage.state_dir import LOCK
from checkpoint.storage.file_lock import is_locked
from checkpoint.storage.user_folders import checked_name
from orchestrator.club.folder.host_record import Training, hosted_here
from orchestrator.club.succession import is_succeeded
from orchestrator.club.tickets import hosted_ticket
from orchestrator.config.run_config import ConfigError
from orchestrator.tickets.guest_store import URL, rights_advice, shared_url
from orchestrator.tickets.operate.ticket import (
    TicketOptions,
    explain,
    installation_from,
    join_line,
    new_name,
    print_commands,
)
from orchestrator.tickets.people import checked_person, person_group
from orchestrator.tickets.site_groups import site_group


def print_club_tickets(options: TicketOptions, now: float, *, renews: bool = False) -> bool:
    """Print tickets if the options mean a club that this machine hosts; return whether they do. Raises ConfigError.

    Args:
        options: what the host asks for.
        now: the Unix time, from which the tickets' days count.
        renews: print a ticket for the machine that has this name already, and whose certificate has ended.
    """
    install = installation_from(options.source)
    holder = site_group(options.site) if options.site else ""
    person = options.name and checked_person(options.name)
    if options.address or options.owner or options.delegate or (training := hosted_here(options.run)) is None:
        return False
    if is_succeeded(training):
        raise ConfigError(f"This machine does not host {training.run_id} any more. Its new host prints the tickets.")
    use_by = round(now + options.days * 86400)
    if renews:
        _print_renewal(training, person, use_by, holder)
    else:
        _print_new(training, person, options.machines, use_by, holder, install)
    return True


def _print_new(training: Training, person: str, machines: int, use_by: int, holder: str, install: str) -> None:
    person = training.person_of(person or new_name(training.run_id, training.invited()))
    if url := training.asked.get(URL):
        sys.stderr.write(f"{rights_advice(shared_url(url))}\n")
    for _ in range(machines):
        name = training.invite(person)
        if name != person:
            sys.stderr.write(f"This is a further machine of {person}. Together they get one share of the model.\n")
        ticket = hosted_ticket(training, name, use_by, holder or person_group(person))
        explain(ticket, "wan")
        print_commands(ticket, install)


def _print_renewal(training: Training, name: str, use_by: int, holder: str) -> None:
    known = next((invited for invited in training.invited() if invited.lower() == name.lower()), None)
    if known is None:
        raise ConfigError(f"--renew needs the --name of a ticket: {', '.join(training.invited()) or 'there is none'}.")
    ticket = hosted_ticket(training, known, use_by, holder or person_group(training.person_of(known)))
    sys.stderr.write(
        f"{known} runs this in place of her old command, on the same machine. She keeps all that she has.\n"
    )
    sys.stdout.write(join_line(replace(ticket, renews=True)))


def revoke_in_club(run_id: str, names: Sequence[str], console: Console) -> bool:
    """Revoke tickets in the files of a club that this machine hosts. Raises ConfigError.

    Returns whether that is all. It is not if there is no such club, or if a run is under way that has to be told.
    """
    training = Training.find(run_id)
    if training is None:
        return False
    if training.name in names:
        raise ConfigError(f"{training.name} hosts {run_id}, and cannot be revoked.")
    for name in names:
        training.revoke(checked_name(name, "The name", is_person=True))
    if is_locked(training.folder / training.name / LOCK):
        return False
    console.print(f"{', '.join(names)} cannot take part from the next start of {run_id} on.")
    return True
