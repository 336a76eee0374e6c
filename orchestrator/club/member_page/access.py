"""Who may use a member's page: her own programs on her machine, and anybody else with one of her API keys."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path

from aiohttp import web

from actors.inference.accounting.key_list import PREFIX
from actors.transport.connections.address import is_loopback
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.inference.gateway.errors import ApiError
from orchestrator.inference.gateway.guard import PROXY_HEADERS, bearer
from orchestrator.inference.gateway.keys import KeyFile, key_hash
from orchestrator.inference.gateway.own_requests import is_own_request

HOME_KEY = "home"
"""The name of the key in the QR code."""
OWN_KEY = "page"
"""The name of the key in the link that the member gets if her page is behind a proxy."""

NEEDS_KEY = "This device or account needs a key. On the member's machine, `tessera keys new phone` makes one."
BEHIND_PROXY = "This page needs a key. The member opens it with the link that her command has printed."


@dataclass(frozen=True)
class Visitor:
    """Somebody who was let in."""

    account: str
    """The name of her key. It is empty without one."""
    key: str
    """The API key with which she asks. The member needs none, unless her page is behind a proxy."""
    owner: str
    """Whose conversations and corrections she has: the hash of her key, since a name may be given again. The member's
    own have no owner."""
    runs_commands: bool
    """Whether the visitor may act as the member: run commands, consent, and send data to the club. That takes the
    member's own account on her machine, since a key on a phone is easily lost."""


VISITOR = web.RequestKey("visitor", Visitor)


def admit(
    headers: Mapping[str, str], remote: str, keys: KeyFile, *, is_own_account: bool, own_key: str = ""
) -> Visitor:
    """Return who asks from an IP address. Raises ApiError.

    Args:
        headers: of the request.
        remote: where it comes from. Another device can write any headers.
        keys: of this member.
        is_own_account: whether the connection is from a program of the member.
        own_key: the member's key, if the page is behind a proxy. A proxy's requests can look just like her browser's.
    """
    is_direct = is_loopback(remote) and not any(name in headers for name in PROXY_HEADERS)
    is_at_machine = is_own_account and is_direct and is_own_request(headers)
    if (key := bearer(headers)).startswith(PREFIX):
        if (account := keys.valid().get(key_hash(key))) is None:
            text = "This API key is not known here, or was revoked."
            raise ApiError(text, "invalid_api_key", status=HTTPStatus.UNAUTHORIZED)
        if is_at_machine and (not own_key or key_hash(key) == key_hash(own_key)):
            return Visitor(account, key, owner="", runs_commands=True)
        return Visitor(account, key, owner=key_hash(key), runs_commands=False)
    if own_key or not is_at_machine:
        raise ApiError(BEHIND_PROXY if is_at_machine else NEEDS_KEY, "invalid_api_key", status=HTTPStatus.UNAUTHORIZED)
    return Visitor("", "", owner="", runs_commands=True)


def check_runs_commands(request: web.Request) -> None:
    """Raise ApiError for a request of anybody but the member herself."""
    if not request[VISITOR].runs_commands:
        raise ApiError("Only the member can do this, at her own machine.", status=HTTPStatus.FORBIDDEN)


def link_with_key(address: str, key: str) -> str:
    """Return what the QR code has. A browser sends the part after # to nobody."""
    return f"{address}/#key={key}"


def key_path(folder: Path, name: str) -> Path:
    """Return the file in which `stored_key` keeps a key."""
    return folder / f"{name}.key"


def stored_key(folder: Path, keys: KeyFile, name: str) -> str:
    """Return a key that the member's folder keeps for a link.

    Once it is revoked, the next start makes another. Raises ValueError or OSError.
    """
    with contextlib.suppress(FileNotFoundError):
        if key_hash(key := key_path(folder, name).read_text()) in keys.valid():
            return key
    taken = {key.name for key in keys.read() if not key.revoked}
    names = [name, *(f"{name}-{number}" for number in range(2, len(taken) + 2))]
    key = keys.create(next(candidate for candidate in names if candidate not in taken))
    with atomic_write(key_path(folder, name), 0o600) as file:
        file.write(key.encode())
    return key
