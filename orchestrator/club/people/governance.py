"""What a member can ask of her club, and what waits for her consent as one of its trustees.

Trustees who are not members see no requests. If they are half or more, the host decides on removals and on forgetting
versions, and she admits newcomers.
"""

from __future__ import annotations

import contextlib
import select
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields, replace
from functools import cached_property, partial

from rich.console import Console

from actors.inference.serving.grants import LARGEST_SHARE
from actors.transport.security.credentials import RunCrypto
from checkpoint.catalog import catalog
from checkpoint.format.holdings import Holding
from checkpoint.sealing.admissions import spans_of, stored_applicants
from checkpoint.sealing.format.charter import Admission, Charter, Seat, machine_code
from checkpoint.storage.holding_marks import marked_holdings
from checkpoint.storage.store import Store
from orchestrator.artifacts.seals.sealed_run import chosen_threshold
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.start import printable
from orchestrator.club.folder.stored_state import is_unconfirmed
from orchestrator.club.folder.wanted_scores import head_holders
from orchestrator.club.formats.approval import approval_code, approval_lines
from orchestrator.club.formats.approval_files import approved_terms, mark_approved
from orchestrator.club.formats.charters import change_lines, trustee_name
from orchestrator.club.formats.versions import VersionState
from orchestrator.club.log import changes as log
from orchestrator.club.log.changes import Intention, Word
from orchestrator.club.log.club_log import ClubLog
from orchestrator.club.log.ordering import unheard_voters, vote_without_unheard
from orchestrator.club.log.proposals import changes_between
from orchestrator.club.log.rules import NotReadyError, RuleError, changed, check_share, layers_of
from orchestrator.club.log.run_rules import commit_of, values_of, with_budget
from orchestrator.club.log.state import ClubState
from orchestrator.club.migrations.requests import waiting_requests
from orchestrator.club.switching.cut_text import later_cut_lines
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.standard_streams import can_ask
from orchestrator.run.control.change_effects import described_return
from orchestrator.telemetry.incidents.incident import names
from orchestrator.tickets.people import checked_person, person_group
from orchestrator.trustees.key_folder import KeyFolder, local_keys
from orchestrator.trustees.members import FURTHER_MACHINE, member_key
from orchestrator.trustees.stored_runs import endorsement_text
from sharding.plan.steering import described

PROMPT = "Is the code the same, and do you agree (y/N)? "
RESTORED = "restored"
"""The code of the question that a restored trustee may be asked. It concerns nobody else."""
LEAST_MAJORITY = 2
"""A club has at least two trustees, so no change takes its threshold below this."""


@dataclass(frozen=True)
class Question:
    """Something that waits for this person's consent."""

    code: str
    """The code that she compares with the person who asks."""
    lines: tuple[str, ...]
    """The lines of the question. The last one tells her to compare the code."""
    agree: Callable[[], None]
    """Gives her consent. It raises ValueError and OSError."""
    refuse: Callable[[], None] | None = None
    """Refuses it in the same way. None for what she can only leave unanswered."""


def ask(question: Question, console: Console, *, is_confirmed: bool = False) -> bool:
    """Show a question, and give the consent if the person confirms. Return whether she has. Raises ValueError."""
    if not show(question, console, is_confirmed=is_confirmed):
        return False
    with contextlib.suppress(EOFError):
        return _answered(question, console, "yes" if is_confirmed else console.input(PROMPT))
    return False


def show(question: Question, console: Console, *, is_confirmed: bool = False) -> bool:
    """Print a question, and return whether it can be answered in this terminal."""
    for line in question.lines[:-1] if is_confirmed else question.lines:
        console.print(printable(line))
    if not is_confirmed and not can_ask(console):
        text = f"Nothing is approved yet. To agree, run `tessera trustee approve --request {question.code}`."
        console.print(text)
        return False
    return True


def take_answer(question: Question, console: Console, seconds: float) -> bool:
    """Wait a moment for the answer to `PROMPT`, and return whether one was typed. Her page may answer meanwhile."""
    if not select.select([sys.stdin], [], [], seconds)[0]:
        return False
    _answered(question, console, sys.stdin.readline())
    return True


def _answered(question: Question, console: Console, answer: str) -> bool:
    if answer.strip().lower() not in ("y", "yes"):
        return False
    question.agree()
    console.print("Approved.")
    return True


@dataclass(frozen=True)
class Proposal(Charter):
    """A request, as the charter that it would give if it were the next entry."""

    intention: Intention | None = None

    @property
    def code(self) -> str:
        """That of the request."""
        return self.intention.code if self.intention else super().code


def request_lines(state: ClubState, intention: Intention) -> list[str]:
    """Return what an intention would change, for people. Raises RuleError, NotReadyError."""
    after = changed(state, intention)
    lines = list(change_lines(state.charters, after.charter))
    for change in intention.changes:
        if isinstance(change, log.Forget):
            lines.append(f"The weights of version {change.number} are deleted for good.")
        elif isinstance(change, log.SetSettings | log.AllowScores):
            lines += run_change_lines(state, change)
        elif isinstance(change, log.CutAnew):
            lines = [*later_cut_lines(state, after), *lines]
        elif isinstance(change, log.SignCuts):
            lines.append("The training goes on with the same cuts, after one switch.")
        elif isinstance(change, log.SetHost) and (warning := new_host_warning(state)):
            lines.append(warning)
    return lines


def new_host_warning(state: ClubState) -> str:
    """Return what a change of the host would cost the training under way; an empty text if there is none."""
    if not state.versions or state.versions[-1].state is not VersionState.TRAINING or state.has_cuts:
        return ""
    return (
        f"Version {state.versions[-1].number} is still being trained, and a new host cannot continue that run. The "
        "version ends early with the checkpoints that it has, or is given up if it has none."
    )


def run_change_lines(state: ClubState, change: log.SetSettings | log.AllowScores) -> list[str]:
    """Return what a change of the present run does, for people."""
    if isinstance(change, log.SetSettings) and commit_of(change) is not None:
        return [
            f"The run goes back to {described_return(values_of(change))}. All later steps and checkpoints are given up."
        ]
    if isinstance(change, log.SetSettings):
        values = values_of(change)
        is_relative = any(str(value).startswith("+") for value in values.values())
        relative = " A plus counts from the step at which it applies." if is_relative else ""
        return [f"The run gets {described(values)}.{relative}"]
    lines = [f"{change.name} may have {change.tokens:,} scores of tokens, to evaluate the model while it trains."]
    settings = state.notice.settings
    head = settings.get("model.vocab_size", 0) * settings.get("model.hidden_size", 0)
    total = head_holders(state.notice, state.labs) * sum(budget.tokens for budget in with_budget(state, change).scores)
    if total > LARGEST_SHARE * head:
        lines.append(f"Warning: {total:,} scores in all can give away much of the head, with its {head:,} parameters.")
    return lines


class Governance:
    """A club's rules as one member's machine knows them now. All methods raise ValueError and OSError.

    Args:
        club: of the member.
        club_log: as the caller has read it, if it has.
    """

    def __init__(self, club: ClubFolder, club_log: ClubLog | None = None) -> None:
        self._club = club
        self._name = club.folder.name
        self._run_id = club.notice.run_id
        self._store = Store.open(club.url)
        self.log = club_log or ClubLog(club.folder, club.state())
        self._state = self.log.state
        self.charters = self._state.charters
        self.charter = self.charters[-1]

    @cached_property
    def own_key(self) -> KeyFolder | None:
        """This person's key, if she is a trustee."""
        return next((one for one in local_keys(self._club.folder) if one.key.public in self.charter.trustee_keys), None)

    # What waits for consent

    def questions(self) -> list[Question]:
        """Return all that this person can agree to now."""
        folder = self._club.folder
        notice = self._club.notice
        found = []
        if is_unconfirmed(folder, notice):
            approved = approved_terms(folder)
            lines = tuple(approval_lines(notice, approved))
            found.append(Question(approval_code(notice, approved), lines, partial(mark_approved, folder, notice)))
            if notice.is_first:
                return found
        return [*found, *self._newcomers(), *self._requests(), *self._after_restore()]

    def _is_asked(self, intention: Intention) -> bool:
        """Whether this person's word counts, is still needed, and has not been given."""
        request = self.log.request(intention)
        keys = [str(one.public) for one in self.log.own_keys(intention)]
        is_silent = any(not request.has_word(key, Word.AGREES, Word.REFUSES, Word.WITHDRAWS) for key in keys)
        return is_silent and self.log.missing(intention) > 0

    def _question(self, code: str, lines: tuple[str, ...], intention: Intention) -> Question:
        def agree() -> None:
            with contextlib.suppress(NotReadyError):  # a machine that is admitted in advance has yet to call
                changed(self._state, intention)
            if isinstance(admit := intention.changes[0], log.Admit):
                check_share(self._state, admit.name, Holding("", "", admit.spans).layers | self._held_by(admit))
            self.log.answer(intention, Word.AGREES)

        return Question(code, lines, agree, partial(self.log.answer, intention, Word.REFUSES))

    def _newcomers(self) -> Iterator[Question]:
        if self.charter.admission != "trustees" or self.own_key is None:
            return
        crypto = RunCrypto(self.log.identity, self._run_id)
        for applicant in {
            (one.key, one.credential): one for one in stored_applicants(self._store, self._run_id)
        }.values():
            with contextlib.suppress(ValueError):  # any member may have put it there
                credential = bytes.fromhex(applicant.credential)
                name = crypto.certified_name(credential) or ""
                seat = self.charter.seat(applicant.key)
                is_seated = seat is not None and self._stage_layers(applicant.stage) <= seat.layers
                if is_seated or self.charter.has_removed(applicant.key, name):
                    continue
                person = crypto.group(credential) or applicant.key
                intention = self._admission(name, person, machine_code(applicant.key), applicant.stage)
                is_new = self._state.outcome(intention.digest) is None
                if is_new and self._is_asked(intention) and crypto.certified(applicant.key, credential):
                    yield self._about_admission(intention, applicant.stage)

    def own_refusal(self) -> str:
        """Return why the log has not admitted this machine, if it has refused that; otherwise an empty text."""
        machine = self.log.identity.peer_id
        if self.charter.admission != "trustees" or self.charter.seat(machine) is not None:
            return ""
        crypto = RunCrypto(self.log.identity, self._run_id)
        person = crypto.group(crypto.credential) or machine
        for stage in range(len(self._state.model.layer_shares.stages)):
            admission = self._admission(self._name, person, machine_code(machine), stage)
            outcome = self._state.outcome(admission.digest)
            if outcome and outcome.problem:
                return outcome.problem
        return ""

    def in_advance(self, name: str, code: str, stage: int) -> Question:
        """Return the question about a machine whose request has not come here."""
        name = checked_person(name)
        if self.own_key is None or self.charter.admission != "trustees":
            raise ConfigError("Only a trustee admits a newcomer, and only in a club whose rule is `trustees`.")
        if [len(one) for one in code.split("-")] != [4] * 4:
            raise ConfigError("--request needs the code of the newcomer's machine, which `tessera join` shows her.")
        intention = self._admission(name, person_group(FURTHER_MACHINE.sub("", name)), code, stage)
        return self._about_admission(intention, stage)

    def _stage_layers(self, stage: int) -> frozenset[int]:
        model = self._state.model.layer_shares
        if not model.stages:
            raise ConfigError(f"This machine has no records of {self._run_id} yet. It gets them while it takes part.")
        if not 0 <= stage < len(model.stages):
            raise ConfigError(f"--stage has to be from 0 to {len(model.stages) - 1}. `tessera status` shows them.")
        return model.layers([stage])

    def _admission(self, name: str, person: str, code: str, stage: int) -> Intention:
        return Intention((log.Admit(code, name, person, spans_of(self._stage_layers(stage))),))

    def _held_by(self, admit: log.Admit) -> frozenset[int]:
        """Return the layers that runs have given the person. While the host admitted alone, that needed no seat."""
        return marked_holdings(self._store).of(admit.person)

    def _about_admission(self, intention: Intention, stage: int) -> Question:
        (admit,) = intention.changes
        assert isinstance(admit, log.Admit)
        model = self._state.model.layer_shares
        layers = model.layers([stage])
        total = layers | layers_of(self.charter, admit.person, admit.machine) | self._held_by(admit)
        before = f" With her other layers, that is {model.share(total):.0%}." if total != layers else ""
        lines = (
            f"{admit.name} asks for stage {stage}, which is {model.share(layers):.0%} of the model.{before}",
            f"Ask {admit.name}, by phone, whether her machine shows the code {admit.machine}.",
        )
        return self._question(admit.machine, lines, intention)

    def _requests(self) -> Iterator[Question]:
        earlier = list(waiting_requests(self._store, self._state))
        own = {one.key.public for one in local_keys(self._club.folder)} if earlier else set()
        codes = {one.intention: one.intention.code for one in self.log.waiting()}
        codes |= {one.intention: one.code for one in earlier}
        for intention, code in codes.items():
            is_for_people = intention.after is None and not isinstance(intention.changes[0], log.Admit)
            has_signed = any(one.intention == intention and one.signers & own for one in earlier)
            if is_for_people and not has_signed and self._is_asked(intention):
                with contextlib.suppress(RuleError, NotReadyError):  # another entry has overtaken it
                    if lines := request_lines(self._state, intention):
                        asks = f"Ask who has proposed it whether its code is {code}."
                        yield self._question(code, (f"It is proposed: {lines[0]}", *lines[1:], asks), intention)

    def _after_restore(self) -> Iterator[Question]:
        if not self.log.ready():  # until something waits for its vote, the others have time to come
            return
        for key, unheard in unheard_voters(self._club.folder, self._state, self.log.messages):
            who = names([trustee_name(self.charters, one) for one in unheard])
            lines = (
                f"Your key was restored or moved, and has no vote in the club until it has heard from {who}.",
                f"Agree only if the machine of {who} is lost for good: it may know of a decision that yours has lost.",
                "Your key then votes again without that.",
            )
            yield Question(RESTORED, lines, partial(vote_without_unheard, key, self._state, self.log.messages))

    # Requests

    def seats(self) -> tuple[Seat, ...]:
        """Return the machines that the club has admitted, with the layers that they may hold."""
        return self.charter.seats

    def stages_without_seat(self, charter: Charter) -> list[int]:
        """Return the stages that no machine of a charter may hold."""
        stages = enumerate(self._state.model.layer_shares.stages)
        return [number for number, one in stages if not any(seat.layers.issuperset(one) for seat in charter.seats)]

    @cached_property
    def _chosen_threshold(self) -> int:
        """The threshold with which the club was founded, unless that was the default; then 0."""
        first = self.charters[0]
        notice = self._club.notice
        is_chosen = first.threshold != len(first.trustees) // 2 + 1
        # A charter does not tell whether a majority was chosen, but the settings of a training run do.
        if not notice.serves and notice.settings.get("checkpoint.threshold"):
            is_chosen = True
        if is_chosen or any(one.manifest and chosen_threshold(one.manifest) for one in catalog(self._store)):
            return first.threshold
        return 0

    def _intention(self, changes: tuple[log.Change, ...]) -> Intention:
        """Return this machine's request for changes, which keeps a chosen threshold. Raises RuleError."""
        intention = Intention(changes, self.log.identity.peer_id)
        has_other_trustees = changed(self._state, intention).charter.trustees != self.charter.trustees
        if has_other_trustees and self._chosen_threshold > LEAST_MAJORITY:
            return replace(intention, changes=(*changes, log.KeepThreshold(self._chosen_threshold)))
        return intention

    def with_changes(self, *changes: log.Change) -> Proposal:
        """Return the proposal of changes that take effect together."""
        try:
            intention = self._intention(changes)
            after = changed(self._state, intention).charter
        except RuleError as error:
            raise ConfigError(str(error)) from None
        return Proposal(**{one.name: getattr(after, one.name) for one in fields(Charter)}, intention=intention)

    def with_own_trustee(self) -> Charter:
        """Return the proposal that makes this machine's person a trustee."""
        if self.own_key is not None:
            raise ConfigError(f"{self._name} is a trustee of {self._run_id} already.")
        key = KeyFolder.load_or_create(FURTHER_MACHINE.sub("", self._name))
        return self.with_changes(log.AddTrustee(str(key.key.public)))

    def without(self, name: str) -> Charter:
        """Return the proposal that removes a person, as a trustee and with all her machines."""
        name = checked_person(name)
        return self.with_changes(log.Remove(name, person_group(name)))

    def with_rule(self, admission: Admission) -> Charter:
        """Return the proposal that changes who admits newcomers."""
        return self.with_changes(log.SetAdmission(admission))

    def with_own_host(self, authority: bytes, contacts: tuple[str, ...], foundings: tuple[str, ...] = ()) -> Charter:
        """Return the proposal that makes this machine the host. `foundings` are those of `SignCuts`, if it has cuts."""
        key = (self.own_key or member_key(self._name)).key
        host = log.SetHost(self._name, str(key.public), authority.decode(), contacts)
        if not foundings:
            return self.with_changes(host)
        endorsement = key.sign(endorsement_text(self._run_id, host.authority))
        return self.with_changes(log.SignCuts(foundings, endorsement.hex()), host)

    def without_version(self, number: int) -> Charter:
        """Return the proposal to forget a version."""
        return self.with_changes(log.Forget(number))

    def intention_of(self, proposal: Charter) -> Intention:
        """Return what a proposal asks for."""
        if isinstance(proposal, Proposal) and proposal.intention is not None:
            return proposal.intention
        if not (changes := changes_between(self.charters, proposal)):
            raise ConfigError("This proposal changes nothing that a member can ask for.")
        with contextlib.suppress(RuleError):  # the log says why
            return self._intention(changes)
        return Intention(changes, self.log.identity.peer_id)

    def propose(self, proposal: Charter) -> int:
        """Put a proposal where the trustees see it, with this person's consent. Return how many more are needed."""
        intention = self.intention_of(proposal)
        if self.is_being_withdrawn(intention):
            raise ConfigError("You have just withdrawn this request. Ask again once enough trustees have been on.")
        self.log.ask(intention)
        return self.log.missing(intention)

    def is_being_withdrawn(self, intention: Intention) -> bool:
        """Whether its asker has withdrawn a request, and this machine knows of no entry that settles it."""
        return self.log.request(intention).has_word(intention.asker, Word.WITHDRAWS)

    def own_requests(self) -> list[Intention]:
        """Return what this machine has asked for, and can still withdraw."""
        return self.log.own_requests()

    def withdraw(self, intention: Intention) -> None:
        """Take back one of `own_requests`. If the trustees have just agreed, the log decides which came first."""
        self.log.withdraw(intention)
