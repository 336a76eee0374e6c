"""Reads the files that members have contributed to a club of release 0.6.0, and the verdicts of its host."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter

from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity, authority_id, is_signed
from checkpoint import mailbox
from checkpoint.sealing.format.charter import Charter
from checkpoint.storage.bundles import Bundle
from checkpoint.storage.store import Store
from orchestrator.club.formats.charters import person_named
from orchestrator.club.formats.notice import Notice
from orchestrator.club.log.changes import ClubFile
from orchestrator.club.log.rules import MAX_FILE_BYTES, learned_by

OFFER = "contribution-"
VERDICT = "verdict-"


@dataclass(frozen=True)
class _Offer:
    club: str
    file: str
    field: str
    bundle: Bundle
    serial: int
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


def contributed_files(folder: Path, notice: Notice, store: Store, charter: Charter) -> tuple[ClubFile, ...]:
    """Return the files as the log has them. `folder` is the member's. Raises ValueError and OSError."""
    offers = sorted(_offers(folder, notice.run_id, store), key=lambda file: (file.serial, file.is_withdrawn))
    files = {file.code: file for file in offers}
    versions = notice.versions
    for version in versions:
        for source in version.sources:
            if source.code in files:
                file = learned_by(files[source.code], version.number, source.tokens)
                # The verdicts of a former host count only as far as the newest version has learned their files.
                files[source.code] = replace(file, is_accepted=True if version is versions[-1] else None)
    for verdict in sorted(_verdicts(notice.run_id, store, charter), key=lambda verdict: verdict.serial):
        if verdict.code in files:
            files[verdict.code] = replace(files[verdict.code], is_accepted=verdict.is_accepted, verdicts=verdict.serial)
    return tuple(sorted(files.values(), key=lambda file: (file.person, file.name, file.code)))


def _offers(folder: Path, run_id: str, store: Store) -> Iterator[ClubFile]:
    for data in _statements(store, run_id, OFFER):
        with contextlib.suppress(ValueError):
            offer, signature = _OFFER.validate_json(data)
            credential = bytes.fromhex(offer.credential)
            crypto = RunCrypto(Identity.load_or_create(folder / folder.name), run_id)
            is_sound = offer.club == run_id and offer.bundle.size <= MAX_FILE_BYTES
            is_members = crypto.certified(offer.key, credential)
            if is_sound and is_members and is_signed(offer.key, _text(offer), bytes.fromhex(signature)):
                person = person_named(crypto, credential)
                yield ClubFile(person, offer.file, offer.field, offer.bundle, offer.serial, offer.is_withdrawn)


def _verdicts(run_id: str, store: Store, charter: Charter) -> Iterator[_Verdict]:
    host = authority_id(charter.authority.encode())
    for data in _statements(store, run_id, VERDICT):
        with contextlib.suppress(ValueError):
            verdict, signature = _VERDICT.validate_json(data)
            if verdict.club == run_id and is_signed(host, _text(verdict), bytes.fromhex(signature)):
                yield verdict


def _statements(store: Store, run_id: str, prefix: str) -> Iterator[bytes]:
    for data in mailbox.contents(store, mailbox.run_folder(run_id), prefix):
        with contextlib.suppress(ValueError):  # any member may have put it there
            yield mailbox.binary(mailbox.open_document("contribution", data), "statement")
