"""What members tell each other about the log. Each message is a file in the folder `log/` of their stores.

    e<entry>-word-<hash>       a `Statement`
    e<entry>-promise-<hash>    a `Promise`
    e<entry>-vote-<hash>       a `Vote`
    e<entry>-head              the state after that entry, with its votes: see `head.py`
    charter-<hash>             see `checkpoint/sealing/format/charter.py`
    e<entry>-ended-<hash>      a `Finished`
    e<entry>-stopped-<hash>    a `Stopped`

A file is deleted, and no longer copied, once the log has gone past the entry in its name. Any member can add files, so
the reader of each checks its signature.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from typing import Annotated, Literal, NamedTuple

from blake3 import blake3
from pydantic import Field, TypeAdapter

from actors.transport.security.identity import Identity, is_signed
from checkpoint import mailbox
from checkpoint.sealing.format.charter import valid_signers, vote_text
from checkpoint.sealing.format.keys import PrivateKey, PublicKey
from checkpoint.storage.store import Store
from orchestrator.club.log.changes import Entry, Intention, Signature

MAX_MESSAGES = 4096
"""The files that one look reads."""


class Ballot(NamedTuple):
    """One attempt to order an entry. Ballots are compared as tuples."""

    round: int
    """Round 0 belongs to the first voter, who needs no promises for it."""
    owner: str = ""
    """The fingerprint of the voter who proposes."""
    nonce: str = ""
    """A unique text, so that a voter that has lost its memory cannot take earlier promises for new ones."""


NO_BALLOT = Ballot(-1)


def ballot_name(club: str, number: int, ballot: Ballot, state: str) -> str:
    """Return `Charter.ballot` for the votes that make the state with this hash the one after entry `number`."""
    return f"{club} {number} {ballot.round}-{ballot.owner}-{ballot.nonce} {state}"


@dataclass(frozen=True)
class Statement:
    """One word about an intention."""

    intention: Intention
    signature: Signature
    kind: Literal["word"] = "word"

    @property
    def until(self) -> int:
        """The last entry after which it counts."""
        return self.signature.entry + mailbox.LIFETIME if self.intention.after is None else self.intention.after


@dataclass(frozen=True)
class Promise:
    """A voter takes no lower ballot any more. That of the ballot's owner asks the others for theirs."""

    club: str
    number: int
    """The number of the entry."""
    ballot: Ballot
    accepted: Ballot
    """The highest ballot in which the voter has voted."""
    entry: Entry | None
    """What the voter has voted for in that one."""
    is_recovering: bool
    """Whether the voter may have lost earlier votes, so that the promise counts only for others that have."""
    voter: str = ""
    signature: str = ""
    kind: Literal["promise"] = "promise"

    @property
    def until(self) -> int:
        """The last entry after which it counts."""
        return self.number - 1

    @property
    def _text(self) -> bytes:
        return b"tessera/promise/1\n" + _MESSAGE.dump_json(replace(self, signature=""))

    def signed(self, key: PrivateKey) -> Promise:
        """Return it as that of a voter."""
        named = replace(self, voter=str(key.public))
        return replace(named, signature=key.sign(named._text).hex())

    @cached_property
    def signer(self) -> PublicKey | None:
        """The voter, if its signature is valid."""
        return next(iter(valid_signers([(self.voter, self.signature)], self._text)), None)


@dataclass(frozen=True)
class Vote:
    """A voter accepts an entry. That of the ballot's owner proposes it. A quorum in one ballot decides."""

    club: str
    number: int
    ballot: Ballot
    entry: Entry
    state: str
    """The hash of the state that results."""
    charter: str
    """The hash of the charter that then holds."""
    voter: str = ""
    signature: str = ""
    kind: Literal["vote"] = "vote"

    @property
    def until(self) -> int:
        """The last entry after which it counts."""
        return self.number - 1

    @property
    def name(self) -> str:
        """Equal for the votes that add up."""
        return ballot_name(self.club, self.number, self.ballot, self.state)

    def signed(self, key: PrivateKey) -> Vote:
        """Return it as that of a voter."""
        return replace(self, voter=str(key.public), signature=key.sign(vote_text(self.name, self.charter)).hex())

    @cached_property
    def signer(self) -> PublicKey | None:
        """The voter, if its signature is valid. It covers the result, so whoever folds the entry compares that."""
        return next(iter(valid_signers([(self.voter, self.signature)], vote_text(self.name, self.charter))), None)


@dataclass(frozen=True)
class Finished:
    """A lab's machine has seen a training run end."""

    machine: str
    """The machine's peer id."""
    until: int
    """The last entry after which it is kept."""
    signature: str
    kind: Literal["ended"] = "ended"

    @staticmethod
    def of(identity: Identity, club: str, run: int, until: int) -> Finished:
        """Return this machine's word about the run with a first timeline."""
        return Finished(identity.peer_id, until, identity.sign(_finished_text(club, run)).hex())

    def is_for(self, club: str, run: int) -> bool:
        """Whether its machine has signed it for this run."""
        with contextlib.suppress(ValueError):
            return is_signed(self.machine, _finished_text(club, run), bytes.fromhex(self.signature))
        return False


def _finished_text(club: str, run: int) -> bytes:
    return f"tessera/finished/1\n{club}\n{run}".encode()


@dataclass(frozen=True)
class Stopped:
    """The host's `tessera stop`, for labs with several cuts."""

    machine: str
    """The machine's peer id."""
    at: float
    """The Unix time at the host."""
    until: int
    """The last entry after which it is kept."""
    signature: str
    kind: Literal["stopped"] = "stopped"

    @staticmethod
    def of(identity: Identity, club: str, at: float, until: int) -> Stopped:
        """Return this machine's word."""
        return Stopped(identity.peer_id, at, until, identity.sign(_stopped_text(club, at)).hex())

    def is_for(self, club: str) -> bool:
        """Whether its machine has signed it for this club."""
        with contextlib.suppress(ValueError):
            return is_signed(self.machine, _stopped_text(club, self.at), bytes.fromhex(self.signature))
        return False


def _stopped_text(club: str, at: float) -> bytes:
    return f"tessera/stopped/1\n{club}\n{float(at)!r}".encode()


Message = Statement | Promise | Vote | Finished | Stopped
_MESSAGE: TypeAdapter[Message] = TypeAdapter(Annotated[Message, Field(discriminator="kind")])


def post(store: Store, message: Message) -> None:
    """Put a message into a member's store, unless it is there. Raises StoreError."""
    data = _MESSAGE.dump_json(message)
    store.create(f"{mailbox.LOG}/{mailbox.until(message.until)}{message.kind}-{blake3(data).hexdigest(8)}", data)


@lru_cache(maxsize=MAX_MESSAGES)
def _parsed(data: bytes) -> Message | None:
    with contextlib.suppress(ValueError):  # any member may have put it there
        return _MESSAGE.validate_json(data)
    return None


class Inbox:
    """Reads each message of a member's store once."""

    def __init__(self) -> None:
        self._read: dict[str, Message | None] = {}

    def messages(self, store: Store, paths: list[str]) -> list[Message]:
        """Return those in these files. A damaged one is deleted, so that it is copied again. Raises StoreError."""
        known = {}
        for path in [one for one in paths if not one.endswith("-head") and "/charter-" not in one][:MAX_MESSAGES]:
            if path in self._read:
                known[path] = self._read[path]
            elif path.endswith(blake3(data := mailbox.read(store, path)).hexdigest(8)):
                known[path] = _parsed(data)
            else:
                store.delete([path])
        self._read = known
        return list(filter(None, known.values()))
