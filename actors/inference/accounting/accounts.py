"""Counts served tokens, and exchanges records and API keys with a few founders and with the gateways."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Protocol

from actors.inference.accounting.key_list import MAX_KEYS, KeyList
from actors.inference.accounting.messages import (
    KeysSigned,
    KeysWanted,
    TallySigned,
    TallyTaken,
    VocabularyOffer,
    VocabularyWanted,
)
from actors.inference.accounting.vocabulary_transfer import VocabularyTransfer
from actors.inference.serving.requests import RouteEnded
from actors.interface.tallies import MAX_ACCOUNT, MAX_TEXT, PAGE_ROWS, Row, Tally, TallyBook, Witness
from actors.steps.consensus.proof import Signatures
from actors.steps.recovery.transfer_messages import ChunkPage, ChunkRequest
from actors.steps.shared import events
from actors.steps.shared.effects import Send

log = logging.getLogger("tessera.accounting")
TICK_S = 1.0
"""The seconds between two `Tick`s. A participant that is killed loses what it has counted since the last one."""
RESEND_S = 5.0
COLLECTORS = 8
"""Founders that get all records and pass on the keys. With fewer, a site's report may have none of them."""

# A gateway asks for newer keys this often, and then gets each new list at once for this long.
ASK_S = 10.0
WANTED_S = 35.0


# Counts the tokens that this process has seen others compute, and signs the pages that have changed.

# Of one process. After the first number, further API keys are counted together; after the second, nothing new is.
NAMED_ROWS = 1 << 14
MAX_ROWS = 1 << 15

OTHER_KEYS = "(others)"


class OwnTallies:
    """The totals of one process.

    Args:
        me: its peer id.
        process: random; another one after each restart.
        sign: returns the signature of a tally.
    """

    def __init__(self, me: str, process: str, sign: Callable[[Tally], bytes]) -> None:
        self._me = me
        self._process = process
        self._sign = sign
        self._rows: list[Row] = []
        self._places: dict[Row, int] = {}
        """A row without counts -> its place in `_rows`."""
        self._changed: set[int] = set()
        """Pages."""
        self._number = 0

    def count(self, ended: RouteEnded) -> bool:
        """Count what this participant has seen of a route; return False if there was no room for it."""
        if not (ended.prompt_tokens or ended.new_tokens or ended.repeated_tokens):
            return True
        return False not in [self._add(empty, ended) for empty in self._seen(ended)]

    def _seen(self, ended: RouteEnded) -> Iterator[Row]:
        if ended.stage < 0:
            beside = dict.fromkeys(range(len(ended.route)), Witness.GATEWAY)
        else:
            beside = {ended.stage - 1: Witness.AFTER, ended.stage + 1: Witness.BEFORE}
        for stage, witness in beside.items():
            if 0 <= stage < len(ended.route) and (ended.stage < 0 or ended.route[stage] != self._me):
                yield Row(witness, ended.entry, ended.account[:MAX_ACCOUNT], ended.route[stage][:MAX_TEXT], stage)

    def _add(self, empty: Row, ended: RouteEnded) -> bool:
        if empty not in self._places and len(self._rows) >= NAMED_ROWS:
            empty = replace(empty, key=OTHER_KEYS)
        if empty not in self._places:
            if len(self._rows) >= MAX_ROWS:
                return False
            self._places[empty] = len(self._rows)
            self._rows.append(empty)
        place = self._places[empty]
        row = self._rows[place]
        self._rows[place] = replace(
            row,
            requests=row.requests + (ended.prompt_tokens > 0),
            prompt_tokens=row.prompt_tokens + ended.prompt_tokens,
            new_tokens=row.new_tokens + ended.new_tokens,
            repeated_tokens=row.repeated_tokens + ended.repeated_tokens,
            cached_tokens=row.cached_tokens + ended.cached_tokens,
        )
        self._changed.add(place // PAGE_ROWS)
        return True

    def news(self) -> list[Tally]:
        """Return the pages that have changed since the last call, signed."""
        pages = sorted(self._changed)
        self._changed = set()
        made = []
        for page in pages:
            self._number += 1
            rows = tuple(self._rows[page * PAGE_ROWS : (page + 1) * PAGE_ROWS])
            tally = Tally(self._me, f"{self._process}-{page}", self._number, rows)
            made.append(replace(tally, signature=self._sign(tally)))
        return made


class Crypto(Signatures, Protocol):
    """Also knows the run's owner."""

    def owner_signed(self, body: bytes, signature: bytes) -> bool:
        """Return whether the run's owner has signed `body`."""


@dataclass(frozen=True)
class AccountsNews:
    """What a driver learns from its participant."""

    cursor: tuple[str, int]
    """The cursor for the next question."""
    tallies: tuple[Tally, ...]
    keys: int
    """Number of the participant's list of keys."""
    has_vocabulary: bool


class Accounts:
    """`handle(now, event) -> effects`.

    Args:
        run_id: records and keys are valid for one run.
        config_hash: of its settings.
        me: this participant's peer id.
        process: random; another one after each restart.
        crypto: of this participant.
        is_member: whether a peer id is in the committed view. Only then can its records be verified.
    """

    def __init__(
        self, run_id: str, config_hash: str, me: str, process: str, crypto: Crypto, is_member: Callable[[str], bool]
    ) -> None:
        self._run_id = run_id
        self._config_hash = config_hash
        self._me = me
        self._process = process
        self._crypto = crypto
        self._is_member = is_member
        self._own = OwnTallies(me, process, lambda tally: crypto.sign(tally.text(run_id, config_hash)))
        self._pages: dict[str, tuple[Tally, frozenset[str]]] = {}
        """Own page -> its newest tally, and the gateways in it."""
        self._sent: dict[str, dict[str, tuple[int, float]]] = {}
        """Peer -> page -> number that it was sent, and when to send it again."""
        self._book = TallyBook()
        self._was_full = False
        self._up: dict[str, bool] = {}
        """Peer that can be reached -> whether it is a founder."""
        self.keys = KeyList()
        self._wants_keys = False
        self._ask_at = 0.0
        self._subscribers: dict[str, float] = {}
        """Peer -> until when it wants new keys."""
        self.vocabulary = VocabularyTransfer()

    def handle(self, now: float, event: object) -> list[Send]:
        """Take an event; those of other kinds change nothing."""
        match event:
            case RouteEnded():
                if not self._own.count(event) and not self._was_full:
                    self._was_full = True
                    log.warning("Too many gateways and neighbours: tokens of further ones are not counted.")
            case events.PeerUp():
                self._up[event.peer] = not event.ticket
                self._ask_at = 0.0 if event.peer in self._collectors() else self._ask_at
            case events.PeerLost():  # its next process knows nothing
                for known in (self._up, self._sent, self._subscribers):
                    known.pop(event.peer, None)
                self.vocabulary.forget(event.peer)
            case events.Tick():
                founders = self._founders()
                return [*self._send_tallies(now), *self._ask_for_keys(now), *self.vocabulary.tick(now, founders)]
            case events.Received():
                return self._receive(now, event.peer, event.message)
        return []

    def _receive(self, now: float, peer: str, message: object) -> list[Send]:
        match message:
            case TallySigned(tally) if tally.signer == peer and self._is_member(peer):
                text = tally.text(self._run_id, self._config_hash)
                if not (tally.is_plausible and self._crypto.verify(peer, text, tally.signature)):
                    log.debug("%s has sent a record that is not valid", peer[:8])
                    return []
                was_full = peer in self._book.full
                if not self._book.add(tally) and peer in self._book.full and not was_full:
                    log.warning("%s has signed too many serving records: further ones are not kept.", peer[:8])
                return [Send(peer, TallyTaken(tally.page, tally.number))]
            case TallyTaken(page, number) if self._sent.get(peer, {}).get(page, (-1, 0.0))[0] == number > 0:
                self._sent[peer][page] = (number, float("inf"))
            case KeysWanted(number):
                self._subscribers[peer] = now + WANTED_S
                if number != self.keys.number:
                    is_newer = number < self.keys.number
                    return [Send(peer, KeysSigned(self.keys) if is_newer else KeysWanted(self.keys.number))]
            case KeysSigned(keys):
                return [send for send in self.take_keys(now, keys) if send.to != peer]
            case VocabularyWanted() | ChunkRequest():
                return self.vocabulary.answer(peer, message)
            case VocabularyOffer() | ChunkPage():
                return self.vocabulary.take(now, peer, message)
        return []

    def _founders(self) -> list[str]:
        return sorted(peer for peer, is_founder in self._up.items() if is_founder)

    def _collectors(self) -> list[str]:
        return self._founders()[:COLLECTORS]

    # Records

    def _sign(self) -> None:
        for tally in self._own.news() if self._is_member(self._me) or self._pages else ():
            self._pages[tally.page] = tally, frozenset(row.gateway for row in tally.rows)
            self._book.add(tally)

    def _send_tallies(self, now: float) -> list[Send]:
        self._sign()
        sends = []
        collectors = self._collectors() if self._pages else []
        for page, (tally, gateways) in self._pages.items():
            for peer in sorted({*collectors, *(gateways & self._up.keys())}):
                number, due = self._sent.setdefault(peer, {}).get(page, (0, 0.0))
                if number < tally.number or now >= due:
                    self._sent[peer][page] = tally.number, now + RESEND_S
                    sends.append(Send(peer, TallySigned(tally)))
        return sends

    def news(self, cursor: tuple[str, int] = ("", 0)) -> AccountsNews:
        """Return the records that have come or were counted since an earlier call has returned this cursor."""
        self._sign()
        tallies = tuple(self._book.since(cursor[1] if cursor[0] == self._process else 0))
        return AccountsNews(
            (self._process, self._book.changes), tallies, self.keys.number, bool(self.vocabulary.packed)
        )

    # Keys

    def want_keys(self, now: float) -> list[Send]:
        """From now on, keep `keys` up to date."""
        self._wants_keys = True
        return self._ask_for_keys(now)

    def _ask_for_keys(self, now: float) -> list[Send]:
        if not (self._wants_keys or self.keys.number) or now < self._ask_at:
            return []
        self._ask_at = now + ASK_S
        return [Send(peer, KeysWanted(self.keys.number)) for peer in self._collectors()]

    def take_keys(self, now: float, keys: KeyList) -> list[Send]:
        """Take a list if it is newer and the owner's, and pass it on."""
        is_newer = keys.number > self.keys.number and len(keys.keys) <= MAX_KEYS
        if not (is_newer and self._crypto.owner_signed(keys.text(self._run_id), keys.signature)):
            return []
        self.keys = keys
        self._subscribers = {peer: until for peer, until in self._subscribers.items() if until > now}
        return [Send(peer, KeysSigned(keys)) for peer in sorted({*self._subscribers, *self._collectors()})]
