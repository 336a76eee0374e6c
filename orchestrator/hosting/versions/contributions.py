"""The files that members offer for the club's next versions, and what has become of each.

    trust/runs/<club>/contribution-<name>    a member offers a file, or withdraws it
    trust/runs/<club>/verdict-<name>         the host accepts or declines it

These reach every member. The file itself is a `Bundle`, which only the host fetches.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from pathlib import Path

from pydantic import TypeAdapter

from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity, Owner, authority_id, is_signed
from checkpoint.sealing import mailbox
from checkpoint.sealing.charter import followed, short_code, stored_charters
from checkpoint.storage.bundles import Bundle
from checkpoint.storage.store import Store
from orchestrator.config.run_config import ConfigError
from orchestrator.data.corpus.pairs import PAIR_FIELD
from orchestrator.hosting.folder.club_folder import ClubFolder
from orchestrator.trustee.members import FURTHER_MACHINE

OFFER = "contribution-"
VERDICT = "verdict-"
FOLDER = "contributed.files"
"""In the host's folder. It has a folder for each file that has arrived."""

# The largest file, and the files of one person that the host fetches before she has decided on any.
MAX_BYTES = 256_000_000
MAX_WAITING = 8


class State(StrEnum):
    """What has become of a file."""

    WAITING = "waits for the host"
    ACCEPTED = "accepted"
    DECLINED = "declined"
    WITHDRAWN = "withdrawn"


@dataclass(frozen=True)
class _Offer:
    club: str
    file: str
    field: str
    bundle: Bundle
    serial: int
    """Of a person's statements about one file, the highest counts."""
    is_withdrawn: bool
    key: str
    credential: str


@dataclass(frozen=True)
class _Verdict:
    club: str
    code: str
    serial: int
    is_accepted: bool


_OFFER = TypeAdapter(tuple[_Offer, str])
_VERDICT = TypeAdapter(tuple[_Verdict, str])


def _text(statement: _Offer | _Verdict) -> bytes:
    return b"tessera/contribution/1\n" + json.dumps(asdict(statement), sort_keys=True).encode()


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

    @property
    def has_pairs(self) -> bool:
        """Whether only a preference tuning can learn it."""
        return self.field == PAIR_FIELD


class Contributions:
    """Those of a club, as one member's machine knows them. All methods raise ValueError and OSError."""

    def __init__(self, club: ClubFolder) -> None:
        self._club = club
        self._run_id = club.notice.run_id
        if not (club.notice.charters and club.notice.settings.get("checkpoint.keepers")):
            raise ConfigError(
                f"{self._run_id} takes files once it has begun, and only if its checkpoints are on the members' disks."
            )
        self._store = Store.open(club.url)
        self._identity = Identity.load_or_create(club.folder / club.folder.name)
        self._crypto = RunCrypto(self._identity, self._run_id)
        self.charter = followed(club.notice.charters, stored_charters(self._store, self._run_id))[-1]

    @property
    def is_host(self) -> bool:
        """Whether this machine decides on them."""
        return self.charter.host == self._club.folder.name

    def all(self) -> list[Contribution]:
        """Return each file that has ever been offered."""
        verdicts = {one.code: one.is_accepted for one in sorted(self._verdicts(), key=lambda one: one.serial)}
        # The verdicts of a former host count only as far as a version has learned their files.
        versions = self._club.notice.versions
        verdicts = {source.code: True for one in versions[-1:] for source in one.sources if source.code} | verdicts
        own = self._person(self._crypto.credential)
        found = {}
        for offer in sorted(self._offers(), key=lambda one: (one.serial, one.is_withdrawn)):
            person = self._person(bytes.fromhex(offer.credential))
            code = short_code(f"{person}\n{offer.bundle.digest}".encode(), 2)
            state = {None: State.WAITING, True: State.ACCEPTED, False: State.DECLINED}[verdicts.get(code)]
            state = State.WITHDRAWN if offer.is_withdrawn else state
            is_own = person == own
            found[code] = Contribution(code, person, offer.file, offer.field, offer.bundle, state, is_own, offer.serial)
        return sorted(found.values(), key=lambda one: (one.person, one.file, one.code))

    def named(self, name: str) -> Contribution:
        """Return the one with a code, or with a file's name."""
        found = [one for one in self.all() if name.strip().lower() == one.code or Path(name).name == one.file]
        found = [one for one in found if one.state is not State.WITHDRAWN] or found
        if len(found) != 1:
            many = "Several files are" if found else "No file is"
            raise ConfigError(f"{many} called {name}. `tessera contribute` lists them with their codes.")
        return found[0]

    def _person(self, credential: bytes) -> str:
        name = self._crypto.certified_name(credential) or ""
        return FURTHER_MACHINE.sub("", name) if self._crypto.group(credential) else name

    def _statements(self, prefix: str) -> Iterator[bytes]:
        for data in mailbox.contents(self._store, mailbox.run_folder(self._run_id), prefix):
            with contextlib.suppress(ValueError):  # any member may have put it there
                yield mailbox.binary(mailbox.open_document("contribution", data), "statement")

    def _offers(self) -> Iterator[_Offer]:
        for data in self._statements(OFFER):
            with contextlib.suppress(ValueError):
                offer, signature = _OFFER.validate_json(data)
                is_member = self._crypto.certified(offer.key, bytes.fromhex(offer.credential))
                is_sound = offer.club == self._run_id and offer.bundle.size <= MAX_BYTES
                if is_member and is_sound and is_signed(offer.key, _text(offer), bytes.fromhex(signature)):
                    yield offer

    def _verdicts(self) -> Iterator[_Verdict]:
        host = authority_id(self.charter.authority.encode())
        for data in self._statements(VERDICT):
            with contextlib.suppress(ValueError):
                verdict, signature = _VERDICT.validate_json(data)
                if verdict.club == self._run_id and is_signed(host, _text(verdict), bytes.fromhex(signature)):
                    yield verdict

    def _post(self, prefix: str, statement: bytes) -> None:
        data = mailbox.document("contribution", {"statement": statement.hex()})
        mailbox.post(self._store, mailbox.run_folder(self._run_id), [(prefix, data)])

    def _state(self, one: Contribution, *, is_withdrawn: bool) -> None:
        credential = self._crypto.credential.hex()
        key = self._identity.peer_id
        offer = _Offer(self._run_id, one.file, one.field, one.bundle, one.serial + 1, is_withdrawn, key, credential)
        self._post(OFFER, _OFFER.dump_json((offer, self._identity.sign(_text(offer)).hex())))

    def offer(self, path: Path, field: str) -> Contribution:
        """Offer a file that has been checked. Offering the same one again changes nothing."""
        ending = re.sub(r"[^\w.]", "", "".join(path.suffixes[-2:]), flags=re.ASCII)[-24:]
        bundle = Bundle.offer(self._store, {f"data{ending}": path})
        known = next((one for one in self.all() if one.is_own and one.bundle == bundle), None)
        if known is None or known.state is State.WITHDRAWN or known.field != field:
            new = known or Contribution("", "", "", field, bundle, State.WAITING, is_own=True)
            name = "".join(filter(str.isprintable, path.name))[:100]
            self._state(replace(new, file=name, field=field), is_withdrawn=False)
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
        serial = 1 + max((other.serial for other in self._verdicts() if other.code == one.code), default=0)
        verdict = _Verdict(self._run_id, one.code, serial, is_accepted)
        signature = Owner.load_or_create(self._club.folder / "owner").sign(_text(verdict))
        self._post(VERDICT, _VERDICT.dump_json((verdict, signature.hex())))

    def arrived(self, one: Contribution) -> float:
        """Return the share of a file that is on this machine."""
        return one.bundle.arrived(self._store)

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

    def kept(self) -> list[Bundle]:
        """Return the files that this machine keeps or fetches, and delete what it has unpacked of the others."""
        kept: list[Contribution] = []
        for one in self.all():
            waiting = sum(other.person == one.person and other.state is State.WAITING for other in kept)
            is_wanted = one.state is State.ACCEPTED or (one.state is State.WAITING and waiting < MAX_WAITING)
            if (one.is_own and one.state is not State.WITHDRAWN) or (self.is_host and is_wanted):
                kept.append(one)
        for folder in (self._club.folder / FOLDER).glob("[0-9a-f]*"):
            if all(one.bundle.digest != folder.stem for one in kept):
                shutil.rmtree(folder, ignore_errors=True)
        return [one.bundle for one in kept]


def accepted_files(club: ClubFolder | None) -> list[tuple[Contribution, Path | None]]:
    """Return what the next version is to learn, each with its file if that is here. Raises ValueError, OSError."""
    if club is None or not (club.notice.charters and club.notice.settings.get("checkpoint.keepers")):
        return []
    known = Contributions(club)
    return [(one, known.path(one)) for one in known.all() if one.state is State.ACCEPTED]
