"""Who may use a member's page: her own programs on her machine, and anybody else with one of her API keys."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path

from aiohttp import web

from actors.accounting.key_list import PREFIX
from actors.transport.connections.address import is_loopback
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.gateway.errors import ApiError
from orchestrator.gateway.guard import PROXY_HEADERS, bearer
from orchestrator.gateway.keys import KeyFile, key_hash
from orchestrator.output.own_requests import is_own_request

# The name of the key in the QR code, and its file in the member's folder.
HOME_KEY = "home"
HOME_KEY_FILE = "home.key"

MACHINE_KEY = "machine"

NEEDS_KEY = "This device or account needs a key. On the member's machine, `tessera keys new phone` makes one."


@dataclass(frozen=True)
class Visitor:
    """Somebody who was let in."""

    account: str
    """The name of her key. It is empty without one."""
    key: str
    is_at_machine: bool
    """Whether the request comes from the member's machine. A key on a phone is easily lost."""
    runs_commands: bool = False
    """Whether the visitor may act as the member: run commands, consent, and send data to the club. She has to be at the
    machine. Where all need a key, a proxy or a colleague may seem to be there, so only one key may do that."""

    @property
    def owner(self) -> str:
        """Whose conversations and corrections she has: the hash of her key, since a name may be given again."""
        return key_hash(self.key) if self.key else ""


VISITOR = web.RequestKey("visitor", Visitor)


def admit(headers: Mapping[str, str], remote: str, keys: KeyFile, *, needs_key: bool) -> Visitor:
    """Return who asks from an IP address. Raises ApiError.

    Args:
        headers: of the request.
        remote: where it comes from. Another device can write any headers.
        keys: of this member.
        needs_key: whether it needs one even on this machine, as any other account does.
    """
    is_direct = is_loopback(remote) and not any(name in headers for name in PROXY_HEADERS)
    is_at_machine = is_direct and is_own_request(headers)
    if (key := bearer(headers)).startswith(PREFIX):
        if (account := keys.valid().get(key_hash(key))) is None:
            text = "This API key is not known here, or was revoked."
            raise ApiError(text, "invalid_api_key", status=HTTPStatus.UNAUTHORIZED)
        return Visitor(account, key, is_at_machine, is_at_machine and (not needs_key or account == MACHINE_KEY))
    if needs_key or not is_at_machine:
        raise ApiError(NEEDS_KEY, "invalid_api_key", status=HTTPStatus.UNAUTHORIZED)
    return Visitor("", "", is_at_machine=True, runs_commands=True)


def check_at_machine(request: web.Request) -> None:
    """Raise ApiError for a request of another device."""
    if not request[VISITOR].is_at_machine:
        raise ApiError("This can only be done at the member's own machine.", status=HTTPStatus.FORBIDDEN)


def check_runs_commands(request: web.Request) -> None:
    """Raise ApiError for a request of anybody but the member herself."""
    check_at_machine(request)
    if not request[VISITOR].runs_commands:
        raise ApiError("This needs the key that `tessera keys new machine` makes.", status=HTTPStatus.FORBIDDEN)


def link_with_key(address: str, key: str) -> str:
    """Return what the QR code has. A browser sends the part after # to nobody."""
    return f"{address}/#key={key}"


def home_key(folder: Path, keys: KeyFile) -> str:
    """Return the key for the QR code. Once it is revoked, the next start makes another. Raises ValueError, OSError."""
    with contextlib.suppress(FileNotFoundError):
        if key_hash(key := (folder / HOME_KEY_FILE).read_text()) in keys.valid():
            return key
    taken = set(keys.valid().values())
    key = keys.create(
        next(name for n in range(len(taken) + 1) if (name := HOME_KEY + f"-{n + 1}" * (n > 0)) not in taken)
    )
    with atomic_write(folder / HOME_KEY_FILE, 0o600) as file:
        file.write(key.encode())
    return key
