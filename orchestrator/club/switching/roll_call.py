"""Which labs are present. Each lab's command calls the relay again and again, and hears what the others have said.

A lab counts as present once its word quotes a recent one of the listener, and for as long as its words keep changing.
So the labs' clocks need not agree, and the words that a machine has kept from an earlier hour say nothing.
"""

from __future__ import annotations

import contextlib
import json
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from pydantic import ConfigDict, TypeAdapter

from actors.club.roll_answer import PRESENT, roll_answer
from actors.transport.security.identity import is_signed
from actors.transport.wire.errors import WireError
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.club.network.asking import Network, OwnPortError
from orchestrator.club.switching.rule import ABSENT_S, Presence
from orchestrator.run.doctor.greeting import Greeter

LAST_HEARD = "present.json"
"""The file in which a command that starts again for the next run remembers who was present."""
_SIGNED = b"tessera/present/1\n"


@dataclass(frozen=True)
class _Word:
    __pydantic_config__ = ConfigDict(ser_json_inf_nan="constants")

    peer_id: str
    at: float
    """The Unix time at the lab. It only orders the words of that lab."""
    presence: Presence
    is_leaving: bool = False
    quotes: dict[str, float] = field(default_factory=dict)
    """The `at` of the newest word that the lab has of each other one, by that one's name."""


@dataclass(frozen=True)
class _Heard:
    __pydantic_config__ = ConfigDict(ser_json_inf_nan="constants")

    word: _Word
    at: float
    """When it was first heard, by this machine's Unix time."""
    is_live: bool
    """Whether it is known to be recent."""


_WORD = TypeAdapter(_Word)
_HEARD = TypeAdapter(dict[str, _Heard])


class RollCall:
    """One lab's calls, and what it has heard. Only one thread may use it at a time. All times are Unix times.

    Args:
        folder: the lab's.
        greeter: has the lab's key.
        network: makes the calls.
        now: the present time.
    """

    def __init__(self, folder: Path, greeter: Greeter, network: Network, now: float) -> None:
        self._folder = folder
        self._greeter = greeter
        self._network = network
        self._fresh: set[str] = set()
        """The labs of which this command has heard a word itself."""
        self._called_at = now
        self.answered_at = now
        """When a call was last answered, or else when the calls began."""
        self._heard: dict[str, _Heard] = {}
        with contextlib.suppress(OSError, ValueError):
            stored = _HEARD.validate_json((folder / LAST_HEARD).read_bytes())
            self._heard = {lab: heard for lab, heard in stored.items() if heard.at < now + ABSENT_S}

    def call(
        self, now: float, own: Presence, addresses: Sequence[str], labs: Mapping[str, str], *, is_leaving: bool = False
    ) -> list[str]:
        """Say that this lab is present or leaves, and return the addresses that have answered.

        `labs` has the names of the other labs by their peer ids. Nobody else's word counts.
        """
        identity = self._greeter.identity
        quotes = {lab: heard.word.at for lab, heard in self._heard.items()}
        text = _WORD.dump_json(_Word(identity.peer_id, now, own, is_leaving, quotes))
        request = PRESENT + json.dumps([text.decode(), identity.sign(_SIGNED + text).hex()]).encode()

        def exchange(address: str) -> tuple[str, bytes]:
            try:
                return address, self._network.exchange(self._greeter, address, request)[1]
            except OwnPortError:  # the relay passes all calls to this lab
                return address, roll_answer(self._folder, identity.peer_id, request)
            except OSError, ValueError, WireError:
                return address, b""

        answers = {at: data for at, data in self._network.at_each(addresses, exchange) if data.startswith(PRESENT)}
        if answers:
            self.answered_at = now
        else:  # the others cannot be heard either, so this time is no sign of their absence
            silent_s = now - self._called_at
            self._heard = {lab: _Heard(one.word, one.at + silent_s, one.is_live) for lab, one in self._heard.items()}
        self._called_at = now
        for data in answers.values():
            for word in _signed_words(data):
                if word.peer_id in labs:
                    self._take(now, labs[word.peer_id], word)
        return sorted(answers)

    def _take(self, now: float, lab: str, word: _Word) -> None:
        before = self._heard.get(lab)
        is_recent = before is not None and now - before.at < ABSENT_S
        is_here = is_recent and before is not None and before.is_live
        is_answer = abs(now - word.quotes.get(self._folder.name, -math.inf)) < ABSENT_S
        # A lab's next job may run on a node whose clock is behind.
        if before is None or word.at > before.word.at or (word.at < before.word.at and is_answer and not is_here):
            self._heard[lab] = _Heard(word, now, is_answer or is_here)
            self._fresh.add(lab)

    def present(self, now: float) -> dict[str, Presence]:
        """Return the newest word of each other lab that is present."""
        return {
            lab: heard.word.presence
            for lab, heard in self._heard.items()
            if heard.is_live and not heard.word.is_leaving and now - heard.at < ABSENT_S
        }

    def overdue(self, within_s: float, now: float) -> set[str]:
        """Return the labs that have not been heard lately, or not by this command."""
        return {lab for lab, heard in self._heard.items() if lab not in self._fresh or heard.at < now - within_s}

    def silent_s(self, now: float) -> dict[str, float]:
        """Return the time since the last word of each lab whose participants ran then, unless that was a goodbye."""
        silent = {}
        for lab, heard in self._heard.items():
            word = heard.word
            if word.presence.is_running and not word.is_leaving:
                # A word that has waited at another lab is at most as old as the one that it quotes.
                said_at = heard.at if heard.is_live else word.quotes.get(self._folder.name, -math.inf)
                silent[lab] = abs(now - said_at)
        return silent

    def remember(self) -> None:
        """Store who is present for this lab's next command. Without the file, that only listens for longer."""
        with contextlib.suppress(OSError), atomic_write(self._folder / LAST_HEARD) as file:
            file.write(_HEARD.dump_json(self._heard))


def _signed_words(answer: bytes) -> Iterator[_Word]:
    for line in answer.removeprefix(PRESENT).splitlines():
        with contextlib.suppress(ValueError, TypeError, AttributeError, RecursionError):  # any member may have said it
            text, signature = json.loads(line)
            word = _WORD.validate_json(text)
            if is_signed(word.peer_id, _SIGNED + text.encode(), bytes.fromhex(signature)):
                yield word
