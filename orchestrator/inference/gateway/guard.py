"""Who may ask: everybody with a key, and this user's programs on this machine without one."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Protocol

from actors.inference.accounting.key_list import PREFIX
from orchestrator.environment.output.own_account import is_own_transport
from orchestrator.inference.gateway.errors import ApiError
from orchestrator.inference.gateway.keys import key_hash
from orchestrator.inference.gateway.own_requests import is_own_request

PROXY_HEADERS = ("Forwarded", "X-Forwarded-For", "X-Forwarded-Host", "X-Real-IP")
OTHER_ACCOUNT = "Other accounts of this machine need an API key. The run's owner makes one: `tessera keys new guest`."


class Keys(Protocol):
    """The API keys of a run, as this gateway knows them."""

    def valid(self) -> Mapping[str, str]:
        """Return hash -> name of those that work. It is called for each token."""

    async def refresh(self) -> None:
        """Learn of changes; called before a request's key is checked. Raises ApiError."""


@dataclass(frozen=True)
class Caller:
    """Somebody who was let in."""

    account: str = ""
    """Name of its key; empty without one."""
    key_hash: str = ""


class Guard:
    """Checks the headers of requests.

    Args:
        keys: of the run.
        needs_key: whether programs of this machine need one, too.
    """

    def __init__(self, keys: Keys, *, needs_key: bool) -> None:
        self._keys = keys
        self.needs_key = needs_key
        self.own_key = secrets.token_hex(32)
        """The key for the live page, which is in this process and has a guard of its own."""

    async def admit(self, headers: Mapping[str, str], connection: asyncio.BaseTransport | None) -> Caller:
        """Return who asks. Raises ApiError. No message has the key."""
        key = bearer(headers)
        if secrets.compare_digest(key_hash(key), key_hash(self.own_key)):
            return Caller()
        if key.startswith(PREFIX):  # any other is what clients send because they must send one
            await self._keys.refresh()
            caller = Caller(self._keys.valid().get(key_hash(key), ""), key_hash(key))
            self.check(caller)
            return caller
        if self.needs_key:
            raise _unauthorized(
                "This gateway needs an API key. The run's owner makes one with `tessera keys new laptop`."
            )
        if not is_own_request(headers) or any(name in headers for name in PROXY_HEADERS):
            text = "A request from a web page, through a proxy or to another host name needs an API key."
            raise ApiError(text, "api_key_required", status=HTTPStatus.FORBIDDEN)
        if not is_own_transport(connection):
            raise _unauthorized(OTHER_ACCOUNT)
        return Caller()

    def check(self, caller: Caller) -> None:
        """Raise ApiError if the caller's key does not work, or no longer."""
        if caller.key_hash and caller.key_hash not in self._keys.valid():
            raise _unauthorized("This API key is not known here, or was revoked.")


def bearer(headers: Mapping[str, str]) -> str:
    """Return the key in a request, or an empty text."""
    scheme, _, key = headers.get("Authorization", "").strip().partition(" ")
    return key.strip() if scheme.lower() == "bearer" else ""


def _unauthorized(text: str) -> ApiError:
    return ApiError(text, "invalid_api_key", status=HTTPStatus.UNAUTHORIZED)
