"""Tickets in files. A ticket has a private key, and every account of a machine can read a process's arguments."""

from __future__ import annotations

import contextlib
import hashlib
from pathlib import Path

from actors.participant.storage.state_dir import state_folder
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.arguments.pasted_ticket import MAX_PASTED, PREFIX, packed_tickets, tickets_in
from orchestrator.tickets.ticket import Ticket

TICKET_FILE = "--ticket-file"


def read_ticket(path: str) -> str:
    """Return the one ticket in a file, which may have other text around it. Raises ConfigError."""
    found = read_tickets(path)
    if len(found) != 1:
        raise ConfigError(f"{path} has {len(found)} complete tickets, and {TICKET_FILE} needs exactly one.")
    return found[0]


def read_tickets(path: str) -> list[str]:
    """Return the tickets in a file, in their order. Raises ConfigError."""
    try:
        with Path(path).expanduser().open("rb") as file:
            data = file.read(MAX_PASTED)
    except OSError as error:
        if PREFIX in path:  # the message must not repeat a secret
            raise ConfigError(f"{TICKET_FILE} takes the path of a file, and not the ticket itself.") from None
        raise ConfigError(f"The ticket in {path} cannot be read: {error.strerror}.") from None
    return tickets_in(data)


def without_secret(argument: str) -> str:
    """Return an argument of `tessera join` as another process may get it. Raises OSError.

    A clean ticket is stored in a file that only this user can read, and becomes the option that names this file.
    """
    if not _has_key(argument):
        return argument
    path = state_folder() / "tickets" / hashlib.blake2b(argument.encode(), digest_size=8).hexdigest()
    if not path.exists() or path.read_bytes() != argument.encode():
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with atomic_write(path) as file:
            file.write(argument.encode())
    return f"{TICKET_FILE}={path}"


def _has_key(argument: str) -> bool:
    """A door's tickets have none. One that cannot be decoded, as with a wrong clock, may still have one."""
    if not packed_tickets(argument):
        return False
    with contextlib.suppress(ConfigError):
        return bool(Ticket.decode(argument).voucher.key)
    return True
