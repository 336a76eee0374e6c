"""A club's log as one member's commands use it: the state, the requests that are open, and its signatures."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from actors.participant.storage.state_dir import mail_folder
from actors.transport.security.identity import Identity
from checkpoint import mailbox
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.storage.store import Store
from orchestrator.club.log.changes import Intention, Signature, Word
from orchestrator.club.log.messages import Inbox, Message, Statement, post
from orchestrator.club.log.rules import counting, deciders, missing_approvals, why_closed
from orchestrator.club.log.state import ClubState
from orchestrator.trustees.key_folder import local_keys


@dataclass(frozen=True)
class Request:
    """A proposed change (`Intention`) with its signatures, which no log entry has settled yet."""

    intention: Intention
    signatures: tuple[Signature, ...]
    """The signatures that count."""

    def has_word(self, signer: str, *words: Word) -> bool:
        """Whether a key or a machine has said one of these words."""
        return any(one.signer == signer and one.word in words for one in self.signatures)


def open_requests(state: ClubState, messages: Sequence[Message]) -> list[Request]:
    """Return the intentions with a signature that counts, the oldest first."""
    signatures: dict[str, list[Signature]] = {}
    intentions: dict[str, Intention] = {}
    for one in messages:
        if isinstance(one, Statement) and one.intention.after in (None, state.entry):
            intentions[one.intention.digest] = one.intention
            signatures.setdefault(one.intention.digest, []).append(one.signature)
    found = []
    for digest, intention in intentions.items():
        valid = sorted(set(counting(state, intention, signatures[digest])))
        found.append(Request(intention, tuple(_not_withdrawn(valid) if intention.is_shared else valid)))
    return sorted(
        (one for one in found if one.signatures),
        key=lambda one: (min(x.entry for x in one.signatures), one.intention.digest),
    )


def _not_withdrawn(signatures: Sequence[Signature]) -> list[Signature]:
    """Return the words on a shared request that their signers stand by; none once all its askers have withdrawn.

    The log does not settle that. An entry could leave out the other askers, which would give each member a veto.
    """
    withdrawals = [one for one in signatures if one.word is Word.WITHDRAWS]
    withdrawn_at = {one.signer: one.entry for one in sorted(withdrawals)}
    standing = [one for one in signatures if one.entry > withdrawn_at.get(one.signer, -1)]
    if withdrawals and all(one.word is not Word.ASKS for one in standing):
        return []
    return [*standing, *withdrawals]


class ClubLog:
    """One member's view of the club's log: its newest state, the open requests, and a way to sign them.

    Commands and `Duties` make one whenever they look, because it reads the disk only once. Asking, agreeing and
    refusing just write a signed file into this member's mail. The state does not change by that: couriers carry the
    file to the others, and it counts once `Ordering` has made it an entry.

    The constructor and all methods raise ValueError and OSError.

    Args:
        folder: the member's state directory for this club.
        state: the newest state of the log that this member knows.
        messages: those in the member's mail, if the caller has read them.
    """

    def __init__(self, folder: Path, state: ClubState, messages: Sequence[Message] | None = None) -> None:
        self._folder = folder
        self.state = state
        self._store = Store.open(str(mail_folder(folder)))
        if messages is None:
            messages = Inbox().messages(self._store, mailbox.listed(self._store, mailbox.LOG))
        self.messages = list(messages)
        self._requests: list[Request] | None = None

    @cached_property
    def identity(self) -> Identity:
        """The key of this machine."""
        return Identity.load_or_create(self._folder / self._folder.name)

    @cached_property
    def _keys(self) -> list[PrivateKey]:
        return [one.key for one in local_keys(self._folder)]

    def requests(self) -> list[Request]:
        """Return all open requests, including those that wait only for `Ordering` to append them to the log."""
        if self._requests is None:
            self._requests = open_requests(self.state, self.messages)
        return self._requests

    def ready(self) -> list[Request]:
        """Return the approved, refused and withdrawn requests, which wait only for a quorum of trustees' machines."""
        waiting = self.waiting()
        return [one for one in self.requests() if one not in waiting]

    def waiting(self) -> list[Request]:
        """Return those that still need approvals, and can get them."""
        found = (one for one in self.requests() if self.is_open(one))
        return [one for one in found if missing_approvals(self.state, one.intention, one.signatures)]

    def is_open(self, request: Request) -> bool:
        """Whether a request is neither withdrawn nor refused."""
        return not why_closed(self.state, request.intention, request.signatures)

    def request(self, intention: Intention) -> Request:
        """Return an intention with its signatures, which may be none."""
        return next((one for one in self.requests() if one.intention == intention), Request(intention, ()))

    def missing(self, intention: Intention) -> int:
        """Return how many more people have to agree."""
        return missing_approvals(self.state, intention, self.request(intention).signatures)

    def own_keys(self, intention: Intention) -> list[PrivateKey]:
        """Return the keys of this machine whose word counts for an intention."""
        counted = deciders(self.state, intention)
        return [one for one in self._keys if one.public in counted]

    def ask(self, intention: Intention) -> None:
        """Put an intention before the club, with this person's consent if it counts."""
        if not self.request(intention).has_word(self.identity.peer_id, Word.ASKS):
            self.say(intention, Word.ASKS)
        self.answer(intention, Word.AGREES)

    def own_requests(self) -> list[Intention]:
        """Return what this machine has asked for, and can still withdraw."""
        machine = self.identity.peer_id
        return [
            one.intention
            for one in self.waiting()
            if one.intention.asker == machine or (one.intention.is_shared and one.has_word(machine, Word.ASKS))
        ]

    def withdraw(self, intention: Intention) -> None:
        """Take back one of `own_requests`. A shared one stays open for its other askers, without this consent."""
        self.say(intention, Word.WITHDRAWS)
        for key in self.own_keys(intention) if intention.is_shared else ():
            self.say(intention, Word.WITHDRAWS, key)

    def has_just_withdrawn(self, intention: Intention) -> bool:
        """Whether this machine has done so since the last entry, so that it cannot ask for the same before the next."""
        word = Word.WITHDRAWS, self.state.entry, self.identity.peer_id
        said = (one.signature for one in self.messages if isinstance(one, Statement) and one.intention == intention)
        return any((one.word, one.entry, one.signer) == word for one in said)

    def answer(self, intention: Intention, word: Word) -> None:
        """Agree or refuse, with each of `own_keys` that has not said so."""
        request = self.request(intention)
        for key in self.own_keys(intention):
            if not request.has_word(str(key.public), word):
                self.say(intention, word, key)

    def say(self, intention: Intention, word: Word, key: PrivateKey | None = None) -> None:
        """Sign and post a `Word` (asks, agrees, refuses, withdraws) with a person's `key`, or else this machine's."""
        text = Signature.text(self.state.club, intention, word, self.state.entry)
        signer = str(key.public) if key else self.identity.peer_id
        value = (key or self.identity).sign(text).hex()
        statement = Statement(intention, Signature(word, self.state.entry, signer, value))
        post(self._store, statement)
        self.messages.append(statement)
        self._requests = None
