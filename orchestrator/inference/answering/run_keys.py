"""The API keys of a run: in the owner's file at the site that has the owner's key, and from the mesh at all others."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from actors.inference.accounting.key_list import KeyList
from actors.inference.driver_requests import GetApiKeys
from actors.inference.serving.requests import Reason
from actors.interface.tallies import MAX_ACCOUNT
from actors.transport.security.identity import Owner
from orchestrator.inference.answering.participant_calls import Actors, answer_of
from orchestrator.inference.gateway.errors import ApiError
from orchestrator.inference.gateway.keys import KeyFile

FOLLOW_S = 1.0
FRESH_S = 0.1
"""A list that was asked for this recently is not asked for again, however many requests come."""
FIRST_LIST_S = 3.0
"""Time for which the first request with a key waits for the list."""


def signed_keys(valid: Mapping[str, str], owner: Owner, run_id: str, after: int = 0) -> KeyList:
    """Return a list that replaces all earlier ones, also the one with the number `after`."""
    keys = KeyList(max(after + 1, time.time_ns() // 1000), tuple(sorted(valid.items())))
    return replace(keys, signature=owner.sign(keys.text(run_id)))


class OwnKeys:
    """Implements `Keys` with the owner's file."""

    def __init__(self, file: KeyFile) -> None:
        self.file = file

    def valid(self) -> Mapping[str, str]:
        """Return what the file has now."""
        return self.file.valid()

    async def refresh(self) -> None:
        """Do nothing."""


class MeshKeys:
    """Implements `Keys` with the list of this site's participants, which have checked the owner's signature."""

    def __init__(self, actors: Actors) -> None:
        self._actors = actors
        self._lock = asyncio.Lock()
        self._number = 0
        self._valid = dict[str, str]()
        self._asked_at = -FRESH_S
        self._is_used = False

    def valid(self) -> Mapping[str, str]:
        """Return what the last `refresh` has found."""
        return self._valid

    async def refresh(self) -> None:
        """Learn of changes. Raises ApiError while no list has come: the caller's key may be right."""
        await self._update()
        if not self._number:
            raise ApiError.because(
                Reason.UNAVAILABLE, "This gateway has not got the API keys from the run's owner yet."
            )

    async def follow(self) -> None:
        """Learn of revocations between requests, too: they end the answers under way."""
        while True:
            await asyncio.sleep(FOLLOW_S)
            if self._is_used:
                await self._update()

    async def _update(self) -> None:
        async with self._lock:
            if time.monotonic() - self._asked_at < FRESH_S:
                return
            deadline = time.monotonic() + (0.0 if self._is_used else FIRST_LIST_S)
            self._is_used = True
            await self._ask()
            while not self._number and time.monotonic() < deadline:
                await asyncio.sleep(FRESH_S)
                await self._ask()
            self._asked_at = time.monotonic()

    async def _ask(self) -> None:
        for actor in self._actors():
            keys: KeyList | None = await answer_of(actor.ask.remote(GetApiKeys(self._number)))
            if keys is not None:
                if keys.number > self._number:
                    self._number = keys.number
                    self._valid = dict(keys.keys)
                return


class MemberKeys(MeshKeys):
    """Implements `Keys` for a guest of a club: the host's, and those of her own file, which count under her name."""

    def __init__(self, actors: Actors, file: KeyFile, person: str) -> None:
        super().__init__(actors)
        self.file = file
        self._person = person

    def valid(self) -> Mapping[str, str]:
        """Return both kinds. The mapping is lazy, since this is called for each token."""
        return _Named(self.file.valid(), self._person, super().valid())

    async def refresh(self) -> None:
        """Learn of the host's changes. The member's own keys work while the host is off."""
        with contextlib.suppress(*[ApiError] * bool(self.file.valid())):
            await super().refresh()


@dataclass(frozen=True)
class _Named(Mapping[str, str]):
    own: Mapping[str, str]
    person: str
    others: Mapping[str, str]

    def __getitem__(self, key: str) -> str:
        return f"{self.person}/{self.own[key]}"[:MAX_ACCOUNT] if key in self.own else self.others[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self.own.keys() | self.others.keys())

    def __len__(self) -> int:
        return len(self.own.keys() | self.others.keys())
