"""Reads a club that has no log yet, and derives the log's first entry from its files.

That is a club in its first minute, which has only the notice of its founding, or a club of an earlier release. Version
0.5.0 had notices alone. Version 0.6.0 added these files in `trust/runs/<club>/`, which nothing writes any more:

    charter-, consent-    see `checkpoint/sealing/charter.py`
    approval-             see `checkpoint/admissions.py`
    contribution-         a member has offered or withdrawn a file
    verdict-              the host has accepted or declined it

Members with the same files derive the same entry, so their signatures add up.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from pydantic import TypeAdapter

from actors.participant.storage.state_dir import NOTICE
from actors.participant.stored_proofs import StoredProof, view_prefix
from actors.steps.consensus.holdings import group_of
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity, authority_id, is_signed
from checkpoint.admissions import Admissions, spans_of
from checkpoint.config import CheckpointConfig
from checkpoint.format.holdings import Holdings
from checkpoint.sealing import mailbox
from checkpoint.sealing.charter import Charter, Seat, chain_rank, followed, machine_code, signed_charters
from checkpoint.sealing.keys import PublicKey
from checkpoint.storage.bundles import Bundle
from checkpoint.storage.holding_marks import from_marks, stored_marks
from checkpoint.storage.store import Store
from orchestrator.artifacts.trustee.members import FURTHER_MACHINE
from orchestrator.artifacts.trustee.stored_runs import StoredRuns
from orchestrator.club.formats.charters import trustee_name, with_charter
from orchestrator.club.formats.notice import Notice
from orchestrator.club.log import changes as log
from orchestrator.club.log.changes import ClubFile, Intention, Model
from orchestrator.club.log.rules import MAX_FILE_BYTES, learned_by
from orchestrator.club.log.state import ClubState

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


def person_named(crypto: RunCrypto, credential: bytes) -> str:
    """Return the name in a certificate, without the number of a further machine."""
    name = crypto.certified_name(credential) or ""
    return FURTHER_MACHINE.sub("", name) if crypto.group(credential) else name


def voted_machines(store: Store, run_id: str) -> dict[str, tuple[str, str]]:
    """Return the name and the person of each machine that has voted in one of a club's runs. Raises StoreError."""
    runs = StoredRuns(store).named(run_id)
    found: dict[str, tuple[str, str]] = {}
    for data in mailbox.contents(store, mailbox.run_folder(run_id), view_prefix(0)[:5]):
        with contextlib.suppress(ValueError):  # any member may have put it there
            proven = StoredProof.parse(data).proven
            members = [one for one in proven.decision.members if one.peer_id not in found]
            if members and any(run.proves(proven) for run in runs):
                found |= {one.peer_id: (one.name, group_of(proven.decision, one.peer_id)) for one in members}
    return found


class EarlierClub:
    """One member's files. All methods raise ValueError and OSError.

    Args:
        folder: the member's.
        notice: the stored one, of format 1 and with founders.
        store: of the club.
    """

    def __init__(self, folder: Path, notice: Notice, store: Store) -> None:
        self._folder = folder
        self._notice = notice
        self._store = store
        self._signed = signed_charters(store, notice.run_id)
        self.charters = followed(notice.charters, self._signed)

    @cached_property
    def state(self) -> ClubState:
        """The club before its first entry. The seats are still those of its charter."""
        notice = self._notice
        versions = tuple(one.without_contributions for one in notice.versions)
        text = (self._folder / NOTICE).read_text()
        return ClubState(
            0, text, versions, notice.answering, self._model(), self._files(), (), self._has_outsiders(), self.charters
        )

    def first_entry(self) -> Intention | None:
        """Return what this member would sign; None until it has the records of a run."""
        state = self.state
        if not state.model.shares:
            return None
        gone = {one.key: one for charter in self.charters for one in charter.seats if not state.charter.seat(one.key)}
        seats = tuple(one for one in self._seats() if one.key not in gone)
        removed = tuple(sorted(gone.values()))
        found = log.Found(
            state.run, state.charter.digest, seats, removed, state.model, state.files, state.is_ordered_by_host
        )
        return Intention((found,), after=0)

    def _has_outsiders(self) -> bool:
        """Whether too few of the first trustees are members. A config may name the keys of other people."""
        first = self.charters[0]
        names = [*(one.name for one in first.seats), *(one.name for one in self._notice.founders)]
        if not first.seats:  # version 0.5.0 has no list of its founders, and one who was off is in no later notice
            names += [name for name, _ in self._machines.values()]
        people = {one.lower() for name in names for one in (name, FURTHER_MACHINE.sub("", name))}
        members = [one for one in first.trustees if trustee_name([first], one).lower() in people]
        return len(members) < first.quorum and not chain_rank(self.charters)[1]

    @cached_property
    def _machines(self) -> dict[str, tuple[str, str]]:
        return voted_machines(self._store, self._notice.run_id)

    def _model(self) -> Model:
        owners = {charter.owner for charter in self.charters}
        runs = [one for one in StoredRuns(self._store).named(self._notice.run_id) if str(one.owner) in owners]
        own = [one for one in runs if one.checkpoint.first_timeline == self._notice.first_timeline]
        return Model.of(max(own or runs, key=lambda one: one.checkpoint.first_timeline).model) if runs else Model()

    @cached_property
    def _admissions(self) -> Admissions:
        admissions = Admissions(with_charter(CheckpointConfig(), self.charters))
        admissions.read_approvals(self._store)
        return admissions

    def _seats(self) -> list[Seat]:
        """Return those of the charter, and of the machines that approvals or the host have admitted since."""
        charter = self.charters[-1]
        model = self.state.model.layer_shares
        held = Holdings(from_marks(stored_marks(self._store)))
        seats = {one.key: one for one in charter.seats}
        for key, (name, person) in self._machines.items():
            seat = seats.get(key) or Seat(name, person, key, ())
            layers = seat.layers | (self._admissions.layers(key) if charter.admission == "trustees" else held.of(key))
            if not model.allows(layers):  # version 0.6.0 has added up the approvals of different trustees
                layers &= held.of(key)
            if layers:
                seats[key] = replace(seat, spans=spans_of(layers))
        return sorted(seats.values())

    def _statements(self, prefix: str) -> Iterator[bytes]:
        for data in mailbox.contents(self._store, mailbox.run_folder(self._notice.run_id), prefix):
            with contextlib.suppress(ValueError):  # any member may have put it there
                yield mailbox.binary(mailbox.open_document("contribution", data), "statement")

    def _files(self) -> tuple[ClubFile, ...]:
        files = {one.code: one for one in sorted(self._offers(), key=lambda one: (one.serial, one.is_withdrawn))}
        versions = self._notice.versions
        for version in versions:
            for source in (one for one in version.sources if one.code in files):
                file = learned_by(files[source.code], version.number, source.tokens)
                # The verdicts of a former host count only as far as the newest version has learned their files.
                files[source.code] = replace(file, is_accepted=True if version is versions[-1] else None)
        for verdict in sorted(self._verdicts(), key=lambda one: one.serial):
            if verdict.code in files:
                files[verdict.code] = replace(
                    files[verdict.code], is_accepted=verdict.is_accepted, verdicts=verdict.serial
                )
        return tuple(sorted(files.values(), key=lambda one: (one.person, one.name, one.code)))

    def _offers(self) -> Iterator[ClubFile]:
        run_id = self._notice.run_id
        for data in self._statements(OFFER):
            with contextlib.suppress(ValueError):
                offer, signature = _OFFER.validate_json(data)
                credential = bytes.fromhex(offer.credential)
                is_sound = offer.club == run_id and offer.bundle.size <= MAX_FILE_BYTES
                is_members = self._crypto.certified(offer.key, credential)
                if is_sound and is_members and is_signed(offer.key, _text(offer), bytes.fromhex(signature)):
                    person = person_named(self._crypto, credential)
                    yield ClubFile(person, offer.file, offer.field, offer.bundle, offer.serial, offer.is_withdrawn)

    @cached_property
    def _crypto(self) -> RunCrypto:
        return RunCrypto(Identity.load_or_create(self._folder / self._folder.name), self._notice.run_id)

    def _verdicts(self) -> Iterator[_Verdict]:
        host = authority_id(self.charters[-1].authority.encode())
        for data in self._statements(VERDICT):
            with contextlib.suppress(ValueError):
                verdict, signature = _VERDICT.validate_json(data)
                if verdict.club == self._notice.run_id and is_signed(host, _text(verdict), bytes.fromhex(signature)):
                    yield verdict


class EarlierRequest(NamedTuple):
    """What has waited for consent in version 0.6.0."""

    intention: Intention
    code: str
    """The code by which people have known the request."""
    signers: set[PublicKey]
    """The keys of those who had agreed."""


def waiting_requests(store: Store, state: ClubState) -> Iterator[EarlierRequest]:
    """Yield those that no entry has settled. They lapse like any other. Raises StoreError."""
    if state.entry >= mailbox.LIFETIME:
        return
    earlier = [one for one in state.charters if not one.entry]
    found = [
        EarlierRequest(Intention(changes), proposal.code, proposal.signers)
        for proposal in signed_charters(store, earlier[0].training)
        if proposal.amends(earlier[-1]) and (changes := changes_between(earlier, proposal))
    ]
    admissions = Admissions(with_charter(CheckpointConfig(), earlier))
    admissions.read_approvals(store)
    for one in admissions.approvals:
        if not any(machine_code(seat.key) == one.code and one.layers <= seat.layers for seat in state.charter.seats):
            admit = log.Admit(one.code, one.name, one.person, one.spans)
            found.append(EarlierRequest(Intention((admit,)), one.code, {PublicKey.parse(one.trustee)}))
    yield from (one for one in found if state.outcome(one.intention.digest) is None)


def changes_between(charters: Sequence[Charter], proposal: Charter) -> tuple[log.Change, ...]:
    """Return what a whole proposed charter asks for. Further layers are not among that: they need an admission."""
    before = charters[-1]
    known = [*charters, proposal]
    changes: list[log.Change] = [log.AddTrustee(key) for key in proposal.trustees if key not in before.trustees]
    if (proposal.host, proposal.authority) != (before.host, before.authority):
        changes.append(log.SetHost(proposal.host, proposal.owner, proposal.authority, proposal.contacts))
    staying = {trustee_name(known, key).lower() for key in proposal.trustees}
    gone = {name: "" for key in before.trustees if (name := trustee_name(known, key)).lower() not in staying}
    gone |= {FURTHER_MACHINE.sub("", one.name): one.person for one in before.seats if proposal.seat(one.key) is None}
    changes += [log.Remove(name, person) for name, person in sorted(gone.items())]
    return (*changes, *[log.SetAdmission(proposal.admission)] * (proposal.admission != before.admission))
