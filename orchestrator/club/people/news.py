"""Tells a member, once each, what her club has agreed on and what waits for her."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import astuple
from pathlib import Path

from pydantic import TypeAdapter

from checkpoint.storage.atomic_file import atomic_write
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.formats.charters import change_lines
from orchestrator.club.formats.versions import VersionState
from orchestrator.club.log.changes import AllowScores, SetSettings, Word
from orchestrator.club.log.club_log import ClubLog
from orchestrator.club.log.state import ClubState
from orchestrator.club.people.governance import Governance, run_change_lines
from orchestrator.club.versions.contributions import Contributions, State
from orchestrator.trustees.key_folder import local_keys

OPEN_REQUESTS = "open-requests.json"
"""The file in a member's folder with the open requests that she has made or agreed to, as codes by their hashes."""
_CODES = TypeAdapter(dict[str, str])
TOLD = "told.json"
"""The file in a member's folder with the keys of the agreements that she has heard of."""
_KEYS = TypeAdapter(set[str])


def _agreements(state: ClubState) -> Iterator[tuple[str, str]]:
    """Yield a key for each agreement that a state shows, and its sentences."""
    for number, charter in enumerate(state.charters):
        if number and charter.entry != 1:  # that one only takes over what they have had
            yield f"charter {number}", " ".join(change_lines(state.charters[:number], charter))
    changes: list[SetSettings | AllowScores] = [*state.settings, *state.scores]
    for change in changes:
        yield str(astuple(change)), run_change_lines(state, change)[0]
    for version in state.versions:
        if version.state is VersionState.FORGOTTEN:
            yield f"forgotten {version.number}", f"The club forgets version {version.number}."


class News:
    """Remembers what one command has said.

    Args:
        say: tells her.
    """

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._told: set[str] | None = None
        """What `TOLD` has, once it is read."""
        self._asked: set[str] = set()
        self._own: dict[str, str] | None = None
        """What `OPEN_REQUESTS` has, once it is read."""
        self._files: dict[str, State] | None = None

    def tell(self, club: ClubFolder, club_log: ClubLog) -> None:
        """Say what is new since the last call. Raises ValueError, OSError."""
        self.tell_agreements(club.folder, club_log.state)
        self._tell_outcomes(club, club_log)
        rules = Governance(club, club_log)
        if (refusal := rules.own_refusal()) and refusal not in self._asked:
            self._asked.add(refusal)
            self._say(f"This machine's request for a stage has failed. {refusal} Ctrl+C ends the command.")
        for question in rules.questions():
            if (asked := question.code + question.lines[0]) not in self._asked:
                self._asked.add(asked)
                self._say(
                    f"{question.lines[0]} Your page or `tessera trustee approve` shows it, and asks for your consent."
                )
        if club.notice.settings.get("checkpoint.keepers"):
            self._tell_files(Contributions(club, club_log))

    def tell_agreements(self, folder: Path, state: ClubState) -> None:
        """Say what is agreed since any command last looked, as a lab's command starts anew at each switch."""
        agreements = dict(_agreements(state))
        if self._told is None:
            with contextlib.suppress(OSError, ValueError):  # then the member is new, and needs no history
                self._told = _KEYS.validate_json((folder / TOLD).read_bytes())
        for key, text in agreements.items():
            if self._told is not None and key not in self._told:
                self._say(f"The trustees have agreed. {text}")
        if self._told != agreements.keys():
            self._told = set(agreements)
            with contextlib.suppress(OSError), atomic_write(folder / TOLD) as file:
                file.write(_KEYS.dump_json(self._told))

    def _tell_outcomes(self, club: ClubFolder, club_log: ClubLog) -> None:
        signers = [club_log.identity.peer_id, *(str(one.key.public) for one in local_keys(club.folder))]
        requests = (one for one in club_log.requests() if one.intention.after is None)
        own = [one.intention for one in requests if any(one.has_word(x, Word.ASKS, Word.AGREES) for x in signers)]
        codes = {one.digest: one.code for one in own}
        is_first_look = self._own is None
        if self._own is None:
            self._own = {}
            with contextlib.suppress(OSError, ValueError):
                self._own = _CODES.validate_json((club.folder / OPEN_REQUESTS).read_bytes())
        for digest in sorted(self._own.keys() - codes.keys()):
            request = f"Request {self._own[digest]}"
            settled = club_log.state.outcome(digest)
            if settled is None and is_first_look:  # the log remembers only recent outcomes
                self._say(f"{request} has ended while this machine was off. If it has changed nothing, ask again.")
            elif settled is None:
                self._say(f"{request} has changed nothing. It has waited too long. Ask again.")
            elif settled.problem:
                self._say(f"{request} has changed nothing. {settled.problem}")
            elif is_first_look:  # otherwise it is enough that `tell_agreements` has said what it has changed
                self._say(f"{request} was carried out while this machine was off.")
        if codes != self._own:
            with contextlib.suppress(OSError), atomic_write(club.folder / OPEN_REQUESTS) as file:
                file.write(_CODES.dump_json(codes))
        self._own = codes

    def _tell_files(self, known: Contributions) -> None:
        files = known.all()
        for one in files:
            is_news = self._files is None or self._files.get(one.code) is not one.state
            if is_news and known.is_host and one.state is State.WAITING:
                self._say(f"{one.person} offers {one.file}. Your page or `tessera contribute` shows it.")
            elif is_news and self._files is not None and one.is_own and one.state in (State.ACCEPTED, State.DECLINED):
                self._say(f"{known.charter.host} has {one.state} {one.file}.")
        self._files = {one.code: one.state for one in files}
