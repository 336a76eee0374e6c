"""Runs a participant's usage accounting (`Accounts`) in real time, and answers the driver process's calls to it."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Iterable

from actors.inference.accounting.accounts import TICK_S, Accounts, AccountsNews
from actors.inference.accounting.key_list import KeyList
from actors.participant.extension import ParticipantParts
from actors.steps.shared import effects, events


class AccountsDriver:
    """Everything runs in one event loop.

    Args:
        parts: of the participant.
        is_member: whether a peer id is in the committed view.
    """

    def __init__(self, parts: ParticipantParts, is_member: Callable[[str], bool]) -> None:
        spec = parts.spec
        process = secrets.token_hex(8)
        self._accounts = Accounts(
            spec.run_id, spec.config_hash, parts.transport.peer_id, process, parts.crypto, is_member
        )
        self._peers = parts.peers
        self._now = parts.clock.monotonic

    def handle(self, event: object) -> None:
        """Take any event of the participant."""
        self._send(self._accounts.handle(self._now(), event))

    def _send(self, sends: Iterable[effects.Send]) -> None:
        for send in sends:
            self._peers.send(send.to, send.message, send.payload)

    async def keep_time(self) -> None:
        """Send a `Tick` regularly."""
        while True:
            await asyncio.sleep(TICK_S)
            self.handle(events.Tick())

    def exchange(
        self, cursor: tuple[str, int] = ("", 0), keys: KeyList | None = None, vocabulary: bytes = b""
    ) -> AccountsNews:
        """Store the driver's API keys and tokenizer, if given; return the usage records added since `cursor`."""
        if keys is not None:
            self._send(self._accounts.take_keys(self._now(), keys))
        if vocabulary:
            self._accounts.vocabulary.packed = vocabulary
        return self._accounts.news(cursor)

    def api_keys(self, known: int) -> KeyList:
        """Return the API key list if its version is above `known`, else an empty one. Subscribes to its updates."""
        self._send(self._accounts.want_keys(self._now()))
        return self._accounts.keys if self._accounts.keys.number > known else KeyList()

    def vocabulary(self) -> bytes:
        """Return the serialized, compressed tokenizer; empty until it has been fetched from a peer."""
        self._accounts.vocabulary.is_wanted = True
        return self._accounts.vocabulary.packed
