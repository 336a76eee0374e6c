"""What a member can propose to her club, and what waits for her consent as one of its trustees."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property, partial

from rich.console import Console

from actors.participant.stored_proofs import StoredProof, view_prefix
from actors.steps.consensus.holdings import group_of
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity
from checkpoint.admissions import Admissions, Approval, spans_of, stored_applicants
from checkpoint.config import CheckpointConfig
from checkpoint.format.holdings import Holdings
from checkpoint.sealing import mailbox
from checkpoint.sealing.charter import (
    Admission,
    Charter,
    Seat,
    followed,
    machine_code,
    post_charters,
    post_consent,
    stored_charters,
)
from checkpoint.sealing.keys import PublicKey
from checkpoint.storage.holding_marks import from_marks, stored_marks
from checkpoint.storage.store import Store
from orchestrator.config.run_config import ConfigError
from orchestrator.hosting.folder.club_folder import ClubFolder
from orchestrator.hosting.folder.host_record import checked_person, person_group
from orchestrator.hosting.folder.start import printable
from orchestrator.hosting.folder.stored_state import is_unconfirmed, mark_confirmed
from orchestrator.hosting.formats.charters import change_lines, founding_lines, trustee_name, with_charter
from orchestrator.output.standard_streams import can_ask
from orchestrator.trustee.key_folder import KeyFolder, local_keys
from orchestrator.trustee.members import FURTHER_MACHINE, member_key
from orchestrator.trustee.stored_runs import StoredRuns
from sharding.plan.layer_shares import LayerShares


@dataclass(frozen=True)
class Question:
    """Something that waits for this person's consent."""

    code: str
    """Which she compares with the person who asks."""
    lines: tuple[str, ...]
    """The last one tells her to do so."""
    agree: Callable[[], None]
    """Gives her consent. It raises ValueError and OSError."""


def ask(question: Question, console: Console, *, is_confirmed: bool = False) -> bool:
    """Show a question, and give the consent if the person confirms. Return whether she has. Raises ValueError."""
    for line in question.lines[:-1] if is_confirmed else question.lines:
        console.print(printable(line), markup=False, highlight=False, emoji=False, soft_wrap=True)
    if not is_confirmed and not can_ask(console):
        text = f"Nothing is approved yet. To agree, run `tessera trustee approve --request {question.code}`."
        console.print(text, markup=False, highlight=False, soft_wrap=True)
        return False
    with contextlib.suppress(EOFError):
        answer = "yes" if is_confirmed else console.input("Is the code the same, and do you agree (y/N)? ")
        if answer.strip().lower() in ("y", "yes"):
            question.agree()
            console.print("Approved.", highlight=False)
            return True
    return False


class Governance:
    """A club's rules as one member's machine knows them now. All methods raise ValueError and OSError."""

    def __init__(self, club: ClubFolder) -> None:
        self._club = club
        self._name = club.folder.name
        self._run_id = club.notice.run_id
        self._store = Store.open(club.url)
        if not club.notice.charters:
            raise ConfigError(f"{self._run_id} has no trustees yet: its host still gathers its founders.")
        self._stored = stored_charters(self._store, self._run_id)
        self.charters = followed(club.notice.charters, self._stored)
        self.charter = self.charters[-1]

    @cached_property
    def _admissions(self) -> Admissions:
        admissions = Admissions(with_charter(CheckpointConfig(), self.charters))
        admissions.read(self._store)
        return admissions

    @cached_property
    def own_key(self) -> KeyFolder | None:
        """This person's key, if she is a trustee."""
        return next((one for one in local_keys() if one.key.public in self.charter.trustee_keys), None)

    @cached_property
    def _model(self) -> LayerShares:
        runs = StoredRuns(self._store).named(self._run_id)
        own = [one for one in runs if str(one.owner) in {charter.owner for charter in self.charters}]
        if not own:
            raise ConfigError(f"This machine has no records of {self._run_id} yet. It gets them while it takes part.")
        return max(own, key=lambda one: one.checkpoint.first_timeline).model

    # What waits for consent

    def questions(self) -> list[Question]:
        """Return all that this person can agree to now."""
        if is_unconfirmed(self._club.folder, self._club.notice):
            agree = partial(mark_confirmed, self._club.folder, self.charter)
            return [Question(self.charter.code, tuple(founding_lines(self.charter)), agree)]
        return [*self._newcomers(), *self._proposals()] if self.own_key is not None else []

    def _newcomers(self) -> Iterator[Question]:
        assert self.own_key is not None
        own = str(self.own_key.key.public)
        if self.charter.admission != "trustees" or own == self.charter.owner:  # her ticket is her consent
            return
        crypto = RunCrypto(Identity.load_or_create(self._club.folder / self._name), self._run_id)
        removed = {one.key for charter in self.charters for one in charter.seats if self.charter.seat(one.key) is None}
        newest = {(one.key, one.credential): one for one in stored_applicants(self._store, self._run_id)}
        for applicant in newest.values():
            with contextlib.suppress(ValueError):  # any member may have put it there
                credential = bytes.fromhex(applicant.credential)
                code = machine_code(applicant.key)
                layers = self._stage_layers(applicant.stage)
                signed = (one.layers for one in self._admissions.approvals if (one.code, one.trustee) == (code, own))
                is_settled = self._admissions.admits(applicant.key, layers) or any(layers <= one for one in signed)
                if crypto.certified(applicant.key, credential) and not is_settled and applicant.key not in removed:
                    name = crypto.certified_name(credential) or ""
                    yield self._admission(name, crypto.group(credential) or applicant.key, code, applicant.stage)

    def in_advance(self, name: str, code: str, stage: int) -> Question:
        """Return the question about a machine whose request has not come here."""
        name = checked_person(name)
        if self.own_key is None or self.charter.admission != "trustees":
            raise ConfigError(
                "Only a trustee admits a newcomer, and only in a club with checkpoint.admission=trustees."
            )
        if [len(one) for one in code.split("-")] != [4] * 4:
            raise ConfigError("--request needs the code of the newcomer's machine, which `tessera join` shows her.")
        return self._admission(name, person_group(FURTHER_MACHINE.sub("", name)), code, stage)

    def _stage_layers(self, stage: int) -> frozenset[int]:
        if not 0 <= stage < len(self._model.stages):
            raise ConfigError(
                f"--stage has to be from 0 to {len(self._model.stages) - 1}. `tessera status` shows them."
            )
        return self._model.layers([stage])

    def _admission(self, name: str, person: str, code: str, stage: int) -> Question:
        model = self._model
        layers = self._stage_layers(stage)
        approval = Approval(self.charters[0].digest, code, name, person, spans_of(layers))
        seated = (one.layers for one in self.charter.seats if one.person == person or machine_code(one.key) == code)
        approved = (one.layers for one in self._admissions.approvals if person == one.person or code == one.code)
        total = layers.union(*seated, *approved)

        def agree() -> None:
            assert self.own_key is not None
            if not model.allows(total):
                raise ConfigError(f"With stage {stage}, {name} would have had {model.share(total):.0%} of the model.")
            approval.post(self._store, self._run_id, self.own_key.key)

        before = f" With her other layers, that is {model.share(total):.0%}." if total != layers else ""
        lines = (
            f"{name} asks for stage {stage}, which is {model.share(layers):.0%} of the model.{before}",
            f"Ask {name}, by phone, whether her machine shows the code {code}.",
        )
        return Question(code, lines, agree)

    def _proposals(self) -> Iterator[Question]:
        assert self.own_key is not None
        seats = self.seats()
        for proposal in self._stored:
            if not proposal.amends(self.charter) or self.own_key.key.public in proposal.signers:
                continue
            lines = (
                *change_lines(self.charters, proposal),
                f"Ask who has proposed it whether its code is {proposal.code}.",
            )
            yield Question(proposal.code, lines, partial(self._consent, proposal, seats))

    def _consent(self, proposal: Charter, seats: tuple[Seat, ...]) -> None:
        assert self.own_key is not None
        known = {one.key: one.layers for one in seats}
        if stranger := next((one for one in proposal.seats if not one.layers <= known.get(one.key, frozenset())), None):
            raise ConfigError(
                f"The proposal gives {stranger.name} layers that this machine knows no admission for. If it has just "
                "come back, try again when it has caught up."
            )
        post_consent(self._store, proposal, self.own_key.key)

    # Proposals

    def seats(self) -> tuple[Seat, ...]:
        """Return the machines that the club has admitted so far, with the layers that they have held or may hold."""
        charter = self.charter
        removed = {one.key for earlier in self.charters for one in earlier.seats} - {one.key for one in charter.seats}
        held = Holdings(from_marks(stored_marks(self._store)))
        seats = {one.key: one for one in charter.seats}
        for key, (name, person) in self._machines().items():
            layers = self._admissions.layers(key) if charter.admission == "trustees" else held.of(key)
            layers |= seats[key].layers if key in seats else frozenset()
            if layers and key not in removed:
                seats[key] = replace(seats.get(key) or Seat(name, person, key, ()), spans=spans_of(layers))
        return tuple(sorted(seats.values()))

    def stages_without_seat(self, charter: Charter) -> list[int]:
        """Return the stages that no machine of a charter may hold."""
        stages = enumerate(self._model.stages)
        return [number for number, one in stages if not any(seat.layers.issuperset(one) for seat in charter.seats)]

    def _machines(self) -> dict[str, tuple[str, str]]:
        """Return the name and the person of each machine that has voted in one of the club's runs."""
        runs = StoredRuns(self._store).named(self._run_id)
        found: dict[str, tuple[str, str]] = {}
        for data in mailbox.contents(self._store, mailbox.run_folder(self._run_id), view_prefix(0)[:5]):
            with contextlib.suppress(ValueError):  # any member may have put it there
                proven = StoredProof.parse(data).proven
                members = [one for one in proven.decision.members if one.peer_id not in found]
                if members and any(run.proves(proven) for run in runs):
                    found |= {one.peer_id: (one.name, group_of(proven.decision, one.peer_id)) for one in members}
        return found

    def _amended(self, **changes: object) -> Charter:
        charter = self.charter
        next_one = replace(
            charter, number=charter.number + 1, previous=charter.digest, seats=self.seats(), signatures=()
        )
        return replace(next_one, **changes)  # type: ignore[arg-type]

    def with_own_trustee(self) -> Charter:
        """Return the proposal that makes this machine's person a trustee."""
        if self.own_key is not None:
            raise ConfigError(f"{self._name} is a trustee of {self._run_id} already.")
        person = FURTHER_MACHINE.sub("", self._name)
        # One person with two keys could open the model with fewer others, so a new key replaces her lost one.
        others = [one for one in self.charter.trustees if trustee_name(self.charters, one).lower() != person.lower()]
        trustees = (*others, str(KeyFolder.load_or_create(person).key.public))
        return self._amended(trustees=trustees, threshold=len(trustees) // 2 + 1)

    def without(self, name: str) -> Charter:
        """Return the proposal that removes a person, as a trustee and with all her machines."""
        name = checked_person(name)
        trustees = tuple(
            one for one in self.charter.trustees if trustee_name(self.charters, one).lower() != name.lower()
        )
        seats = tuple(one for one in self.seats() if one.person != person_group(name) and one.name != name)
        if name.lower() == self.charter.host.lower():
            raise ConfigError(f"{name} is the host. Her successor first runs `tessera host --take-over`.")
        if (trustees, seats) == (self.charter.trustees, self.seats()):
            raise ConfigError(f"{self._run_id} has no trustee and no member called {name}.")
        if len(trustees) < 2:
            raise ConfigError("A club needs two trustees. Another member first runs `tessera trustee join`.")
        return self._amended(trustees=trustees, threshold=len(trustees) // 2 + 1, seats=seats)

    def with_rule(self, admission: Admission) -> Charter:
        """Return the proposal that changes who admits newcomers."""
        if admission == self.charter.admission:
            raise ConfigError(f"{self._run_id} has this rule already.")
        return self._amended(admission=admission)

    def with_own_host(self, authority: bytes, contacts: tuple[str, ...]) -> Charter:
        """Return the proposal that makes this machine the host."""
        own = self.own_key or member_key(self._name)
        proposal = self._amended(
            host=self._name, owner=str(own.key.public), authority=authority.decode(), contacts=contacts
        )
        if all(one.name != self._name for one in proposal.seats):
            raise ConfigError(f"{self._name} has had no stage of {self._run_id} yet, so she cannot be its host.")
        return proposal

    def propose(self, proposal: Charter) -> int:
        """Put a proposal where the trustees see it, with this person's consent. Return how many more are needed."""
        post_charters(self._store, [*self.charters, proposal])
        if self.own_key is not None:
            post_consent(self._store, proposal, self.own_key.key)
        stored = next(one for one in stored_charters(self._store, self._run_id) if one.digest == proposal.digest)
        signed: set[PublicKey] = stored.signers & self.charter.trustee_keys
        return 0 if stored.follows(self.charter) else self.charter.threshold - len(signed)
