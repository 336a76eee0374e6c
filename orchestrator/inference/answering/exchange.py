"""A driver gives its participants the API keys and the tokenizer, and writes down their serving records."""

from __future__ import annotations

import asyncio
import logging
import threading
from pathlib import Path
from typing import Any

from actors.inference.accounting.accounts import AccountsNews
from actors.inference.accounting.key_list import KeyList
from actors.inference.driver_requests import ExchangeAccounts
from actors.interface.tallies import Tally, TallyBook
from actors.transport.security.identity import Owner
from orchestrator.inference.answering.participant_calls import ANSWER_S, Actors, answer_of
from orchestrator.inference.answering.run_keys import signed_keys
from orchestrator.inference.gateway.keys import KeyFile
from orchestrator.ledger.serving_file import add_tallies
from orchestrator.telemetry.records.genesis import RunIdentity

log = logging.getLogger("tessera.gateway")
INTERVAL_S = 2.0
"""The seconds between two questions to each participant, and so between two versions of the file."""
IDLE_INTERVAL_S = 10.0
"""The same while no request is served."""
KEYS_S = 0.1
"""The seconds between two looks at the file of keys. A revocation needs that long to leave this site."""
NO_KEYS_S = 1.0
"""The same while there is no key to revoke."""


class Exchange:
    """For one launch of a run.

    Args:
        run: its identity.
        folder: of its report.
        actors: of this site.
        owner: with its file of keys, if this site has the owner's key.
    """

    def __init__(self, run: RunIdentity, folder: Path, actors: Actors, owner: tuple[Owner, KeyFile] | None) -> None:
        self._run = run
        self._folder = folder
        self._actors = actors
        self._owner = owner
        self._keys = KeyList()
        self._book = TallyBook()
        self._written = -1
        self._news: dict[Any, AccountsNews] = {}
        """MeshActor -> its last answer."""
        self._writing = threading.Lock()
        self._has_warned = False
        self.vocabulary = b""
        """The packed tokenizer, once this site has it."""

    async def run(self) -> None:
        """Go on until it is cancelled. A dead participant delays no revocation."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._collect())
            valid = None
            while self._owner is not None:
                if (now := self._owner[1].valid()) != valid:
                    valid = now
                    self._keys = signed_keys(now, self._owner[0], self._run.run_id, self._keys.number)
                    tasks.create_task(self.once())
                await asyncio.sleep(KEYS_S if valid else NO_KEYS_S)

    async def _collect(self) -> None:
        while True:
            before = dict(self._news)
            await self.once()
            are_supplied = all(news.has_vocabulary for news in self._news.values())
            is_idle = bool(before) and self._news == before and are_supplied
            await asyncio.sleep(IDLE_INTERVAL_S if is_idle else INTERVAL_S)

    async def once(self, timeout_s: float = ANSWER_S) -> None:
        """Ask all participants, and write the records if there are new ones."""
        await asyncio.gather(*(self._ask(actor, timeout_s) for actor in self._actors()))
        if self._book.changes != self._written:
            await asyncio.to_thread(self._write, self._book.since(), self._book.changes)

    def _write(self, tallies: list[Tally], changes: int) -> None:
        """In a thread, so that a slow disk holds up no answer."""
        with self._writing:
            try:
                add_tallies(self._folder, tallies, self._run)
                self._written = max(self._written, changes)
            except OSError as error:
                if not self._has_warned:
                    log.warning("The serving records cannot be written now, and are kept in memory: %s", error)
                self._has_warned = True

    async def _ask(self, actor: Any, timeout_s: float) -> None:
        last = self._news.get(actor, AccountsNews(("", 0), (), 0, False))
        keys = self._keys if last.keys < self._keys.number else None
        vocabulary = b"" if last.has_vocabulary or actor not in self._news else self.vocabulary
        news: AccountsNews | None = await answer_of(
            actor.ask.remote(ExchangeAccounts(last.cursor, keys, vocabulary)), timeout_s
        )
        if news is None:
            self._news.pop(actor, None)
            return
        self._news[actor] = news
        for tally in news.tallies:
            self._book.add(tally)
