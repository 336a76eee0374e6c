"""The files that members offer for the club's next versions, and what has become of each.

Offers and verdicts are entries of the log. The file itself is a `Bundle`. The host fetches it to decide on it, and once
it is accepted every member keeps it, so that a successor has it, too.
"""

from __future__ import annotations

import contextlib
import math
import re
import shutil
from collections import Counter
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import chain
from pathlib import Path

from actors.participant.storage.state_dir import KEPT
from actors.transport.security.credentials import RunCrypto
from checkpoint.storage.bundles import TEXTS, Bundle
from checkpoint.storage.store import Store
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.formats.charters import person_named
from orchestrator.club.log.changes import ClubFile, Intention, JudgeFile, OfferFile
from orchestrator.club.log.club_log import ClubLog
from orchestrator.club.log.rules import MAX_FILE_BYTES, missing_approvals, with_file_change
from orchestrator.config.run_config import ConfigError
from orchestrator.data.rows.conversation_shapes import PAIR_FIELD

FOLDER = "contributed.files"
"""In a member's folder. It has a folder for each file that she has opened."""

# The largest file, and the files of one person that the host fetches before she has decided on any.
MAX_BYTES = MAX_FILE_BYTES
MAX_WAITING = 8


class State(StrEnum):
    """What has become of a file."""

    WAITING = "waits for the host"
    ACCEPTED = "accepted"
    DECLINED = "declined"
    WITHDRAWN = "withdrawn"


@dataclass(frozen=True)
class Contribution:
    """One person's file."""

    code: str
    person: str
    """As in her certificate, without the number of a further machine."""
    file: str
    """Its name, for people."""
    field: str
    """As `data.field`."""
    bundle: Bundle
    state: State
    is_own: bool
    """Whether this machine's person has offered it."""
    serial: int = 0
    versions: tuple[int, ...] = ()
    """The numbers of those that have learned it."""

    @property
    def has_pairs(self) -> bool:
        """Whether only a preference tuning can learn it."""
        return self.field == PAIR_FIELD


class Contributions:
    """Those of a club, as one member's machine knows them. All methods raise ValueError and OSError."""

    def __init__(self, club: ClubFolder, log: ClubLog | None = None) -> None:
        self._club = club
        self._run_id = club.notice.run_id
        if not takes_files(club):
            raise ConfigError(
                f"{self._run_id} takes files once it has begun, and only if its checkpoints are on the members' disks."
            )
        self._store = Store.open(club.url)
        self._log = log or ClubLog(club.folder, club.state())
        crypto = RunCrypto(self._log.identity, self._run_id)
        self._person = person_named(crypto, crypto.credential)
        self.charter = self._log.state.charter

    @property
    def is_host(self) -> bool:
        """Whether this machine decides on them."""
        return self.charter.host == self._club.folder.name

    def _files(self) -> tuple[ClubFile, ...]:
        """Return those of the log, with the offers and verdicts that only wait to be ordered."""
        state = self._log.state
        files = state.files
        signed = (one for one in self._log.requests() if not missing_approvals(state, one.intention, one.signatures))
        changes = [change for one in signed for change in one.intention.changes]
        offers = sorted((one for one in changes if isinstance(one, OfferFile)), key=lambda one: one.file.serial)
        verdicts = sorted((one for one in changes if isinstance(one, JudgeFile)), key=lambda one: one.serial)
        ordered: list[OfferFile | JudgeFile] = [*offers, *verdicts]
        for change in ordered:
            with contextlib.suppress(ValueError):  # the log will refuse it, too
                files = with_file_change(files, change)
        return files

    def all(self) -> list[Contribution]:
        """Return each file that has ever been offered."""
        found = []
        for one in self._files():
            state = {None: State.WAITING, True: State.ACCEPTED, False: State.DECLINED}[one.is_accepted]
            state = State.WITHDRAWN if one.is_withdrawn else state
            versions = tuple(chain.from_iterable(range(*span) for span in one.versions))
            is_own = one.person == self._person
            found.append(
                Contribution(one.code, one.person, one.name, one.field, one.bundle, state, is_own, one.serial, versions)
            )
        return found

    def named(self, name: str) -> Contribution:
        """Return the one with a code, or with a file's name."""
        found = [one for one in self.all() if name.strip().lower() == one.code or Path(name).name == one.file]
        found = [one for one in found if one.state is not State.WITHDRAWN] or found
        if len(found) != 1:
            many = "Several files are" if found else "No file is"
            raise ConfigError(f"{many} called {name}. `tessera contribute` lists them with their codes.")
        return found[0]

    def _state(self, one: Contribution, *, is_withdrawn: bool) -> None:
        change = OfferFile(ClubFile(self._person, one.file, one.field, one.bundle, one.serial + 1, is_withdrawn))
        with_file_change(self._files(), change)
        self._log.ask(Intention((change,)))
        if self._log.missing(Intention((change,))):
            raise ConfigError(f"The offer counts once {self._run_id} has admitted this machine to a stage.")

    def offer(self, path: Path, field: str, name: str = "") -> Contribution:
        """Offer a file that has been checked, under its own `name` or another. A second offer changes nothing."""
        ending = re.sub(r"[^\w.]", "", "".join(path.suffixes[-2:]), flags=re.ASCII)[-24:]
        bundle = Bundle.offer(self._store, {f"data{ending}": path})
        known = next((one for one in self.all() if one.is_own and one.bundle == bundle), None)
        if known is None or known.state is State.WITHDRAWN or known.field != field:
            new = known or Contribution("", "", "", field, bundle, State.WAITING, is_own=True)
            name = "".join(filter(str.isprintable, name or path.name))[:100]
            self._state(replace(new, file=name, field=field), is_withdrawn=False)
        if bundle.arrived(self._store) < 1:  # her running command has just erased it, as one that was withdrawn
            Bundle.offer(self._store, {f"data{ending}": path})
        return next(one for one in self.all() if one.is_own and one.bundle == bundle)

    def withdraw(self, one: Contribution) -> None:
        """Keep an own file out of all versions that begin from now on."""
        if not one.is_own:
            raise ConfigError(f"Only {one.person} can withdraw {one.file}. The host can decline it.")
        self._state(one, is_withdrawn=True)

    def decide(self, one: Contribution, *, is_accepted: bool) -> None:
        """Sign the host's verdict."""
        if not self.is_host:
            raise ConfigError(f"Only the host, {self.charter.host}, accepts or declines a file.")
        serial = 1 + max((other.verdicts for other in self._files() if other.code == one.code), default=0)
        self._log.ask(Intention((JudgeFile(one.code, one.field, is_accepted, serial),)))

    def is_queued(self, one: Contribution) -> bool:
        """Whether the host fetches a file only after she has decided on others of the same person."""
        waiting = [other.code for other in self.all() if other.person == one.person and other.state is State.WAITING]
        return one.code in waiting[MAX_WAITING:]

    def arrived(self, one: Contribution) -> float:
        """Return the share of a file that is on this machine."""
        return one.bundle.arrived(self._store)

    def arrived_at(self, one: Contribution) -> float | None:
        """Return the time at which a file was offered on this machine, or began to arrive. The log has no times."""
        found = (self._club.folder / KEPT / TEXTS / one.bundle.digest).glob("*")
        with contextlib.suppress(FileNotFoundError):  # it has just been withdrawn
            return min((path.stat().st_mtime for path in found), default=None)
        return None

    def path(self, one: Contribution) -> Path | None:
        """Return the file on this machine, or None until all of it has arrived."""
        folder = self._club.folder / FOLDER / one.bundle.digest
        if not one.bundle.unpack(self._store, folder):
            return None
        # A bundle has no name, so that equal files are one. Summaries of the data should show the name all the same.
        data = min(folder.iterdir())
        stem = re.sub(r"[^\w-]", "_", one.file.partition(".")[0])[:60] or "data"
        named = folder.with_suffix(".named") / f"{stem}{''.join(data.suffixes)}"
        with contextlib.suppress(OSError):
            named.parent.mkdir(exist_ok=True)
            named.hardlink_to(data)
        return named if named.exists() and named.samefile(data) else data

    def kept(self, room: float = math.inf) -> list[Bundle]:
        """Return the files that this machine keeps or fetches, and delete what it has unpacked of the others.

        A guest keeps the accepted files of others up to `room` bytes.
        """
        kept: list[Contribution] = []
        waiting: Counter[str] = Counter()
        for one in self.all():
            waiting[one.person] += one.state is State.WAITING
            is_judged = self.is_host and one.state is State.WAITING and waiting[one.person] <= MAX_WAITING
            is_learned = one.state is State.ACCEPTED and (self.is_host or one.bundle.size <= room)
            if (one.is_own and one.state is not State.WITHDRAWN) or is_judged or is_learned:
                kept.append(one)
                room -= one.bundle.size
        digests = {one.bundle.digest for one in kept}
        for folder in (self._club.folder / FOLDER).glob("[0-9a-f]*"):
            if folder.stem not in digests:
                shutil.rmtree(folder, ignore_errors=True)
        return [one.bundle for one in kept]


def takes_files(club: ClubFolder) -> bool:
    """Whether a club has begun, and has its checkpoints on the members' disks."""
    return bool(club.notice.charters and club.notice.settings.get("checkpoint.keepers"))


def accepted_files(club: ClubFolder | None) -> list[tuple[Contribution, Path | None]]:
    """Return what the next version is to learn, each with its file if that is here. Raises ValueError, OSError."""
    if club is None or not takes_files(club):
        return []
    known = Contributions(club)
    return [(one, known.path(one)) for one in known.all() if one.state is State.ACCEPTED]


def accepted_codes(club: ClubFolder | None) -> list[str]:
    """Return the codes of those `accepted_files` that are here, without opening them. Raises ValueError, OSError."""
    if club is None or not takes_files(club):
        return []
    known = Contributions(club)
    opened = {path.name for path in (club.folder / FOLDER).glob("[0-9a-f]*")}
    accepted = (one for one in known.all() if one.state is State.ACCEPTED)
    return [one.code for one in accepted if one.bundle.digest in opened or known.arrived(one) == 1]
