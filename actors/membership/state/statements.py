"""Signed statements: the record that a member publishes about itself, and reports that another member failed.

A statement keeps the bytes that were signed, and is passed on unchanged. Only a member itself can sign its record; a
failure statement names and is signed by its reporter. `StatementSigner` verifies the bytes from peers.

Gossip passes statements through third members, so each must prove who made it. `wire` is a statement as it travels,
with its signature. A *credential* is the certificate chain that ties a member's key to the run's owner, and a *ticket*
is an invitation with which a machine certifies its own key.

On the wire, each statement is a msgpack array. `body` is msgpack too, and is signed after a hash of the run's id:

    [1, body, signature, credential]   record       body: key, name, stage, addresses, ... (see `sign_record`)
    [2, body, signature]               failure      body: subject, incarnation, state, evidence, reporter
    [3, body, signature]               answer       body: subject, incarnation, reporter
    [4, name, signature]               revocation   the owner signs "revoke NAME" in place of a body
"""

from __future__ import annotations

import enum
import hashlib
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import msgpack

from actors.unpacking import unpack_untrusted

MAX_STATEMENT_BYTES = 4096
"""Bytes of one statement on the wire."""
MAX_CREDENTIAL = 2048
MAX_NAME = 64
MAX_VERSION = 32
MAX_DEVICES = 120
MAX_ADDRESSES = 8
MAX_ADDRESS = 256
MAX_NUMBER = 1 << 62
"""All numbers of a statement are below it."""
_MAX_CACHED = 4096
_RECORD = 1
_FAILURE = 2
_ANSWER = 3
_REVOCATION = 4


class RefusedError(ValueError):
    """A statement or message from a peer that changes nothing.

    Attributes:
        reason: the key under which it is counted.
    """

    def __init__(self, reason: str, detail: str) -> None:
        super().__init__(f"{reason}: {detail}")
        self.reason = reason
        self.detail = detail


class MemberState(enum.IntEnum):
    """State in a member's own record. Other members report `suspect` and `dead`."""

    JOINING = 0
    ACTIVE = 1
    DRAINING = 2
    LEFT = 3


class FailureState(enum.IntEnum):
    """What one member reports about another."""

    SUSPECT = 0
    DEAD = 1


class Evidence(enum.IntEnum):
    """Why a member is suspected."""

    SILENT = 0
    """The member answered neither directly nor through others."""
    REFUSED = 1
    """The member's machine refused the connection, so the process is not running."""


@dataclass(frozen=True, slots=True)
class MemberRecord:
    """What a member publishes about itself."""

    peer_id: str
    """Hex of the raw Ed25519 public key."""
    name: str
    stage: int
    """The stage that it serves; -1 for none."""
    addresses: tuple[str, ...]
    """Best first, each `kind:rest`. The only kind is `tcp:host:port`."""
    capacity: int
    """Size of the largest stage that it can serve, as `StepSetup.stage_bytes`; 0 for any."""
    throughput: float
    """Measured tokens/s of its shards."""
    generation: int
    """The incarnation with which its process began: (peer_id, generation) names one process."""
    incarnation: int
    """The record's version. Each record of a member has a higher one than the record before, which it replaces."""
    state: MemberState
    version: str
    """Version of its software."""
    wire: bytes = field(repr=False)
    """The signed bytes, with the signature and the certificate that the run's owner issued."""
    digest: int = field(repr=False)
    """64-bit hash of the signed body. The view hash sums those of the live members and of the revocations."""
    ticket: str = ""
    """Id of the ticket with which it has joined, from its certificate; empty if the owner has invited it directly."""
    devices: str = ""
    """A description of its shards' devices, for display; empty until the shards are built."""
    group: str = ""
    """The site or delegate in its certificate; empty for none."""

    @property
    def credential(self) -> bytes:
        """The member's certificates."""
        return bytes(unpack_list(self.wire)[3])


@dataclass(frozen=True, slots=True)
class FailureStatement:
    """One member reports that another one is suspect or dead."""

    subject: str
    incarnation: int
    """The subject's, as the reporter knew it; a higher one refutes the statement."""
    state: FailureState
    evidence: Evidence
    reporter: str
    wire: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class AnswerStatement:
    """Contradicts a report that `subject` is dead: `reporter` has heard from it during the alleged silence."""

    subject: str
    incarnation: int
    reporter: str
    wire: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class Revocation:
    """The run's owner takes back the invitation of everybody who has this name in the certificate."""

    name: str
    wire: bytes = field(repr=False)


Statement = MemberRecord | FailureStatement | AnswerStatement | Revocation


def revocation(run_id: str, name: str, sign: Callable[[bytes], bytes]) -> bytes:
    """Return the statement that revokes the invitation of a participant; `sign` signs as the run's owner."""
    signature = sign(_domain(run_id) + _revocation_text(name))
    return bytes(msgpack.packb([_REVOCATION, name, signature]))


def _revocation_text(name: str) -> bytes:
    return f"revoke {name}".encode()


def _domain(run_id: str) -> bytes:
    """Return what precedes all signed bytes of a run."""
    return hashlib.blake2b(f"tessera {run_id}".encode(), digest_size=16).digest()


class Crypto(Protocol):
    """Signatures and certificates. An interface, so that large simulations can use cheap ones."""

    def sign(self, body: bytes) -> bytes:
        """Return this member's signature of `body`, at most 64 bytes."""

    def verify(self, peer_id: str, body: bytes, signature: bytes) -> bool:
        """Return whether that peer signed `body`."""

    def certified(self, peer_id: str, credential: bytes) -> bool:
        """Return whether `credential` is a valid certificate of the run's owner for that peer's key."""

    def certified_name(self, credential: bytes) -> str | None:
        """Return the name in a valid certificate; None if certificates have no names, as in simulations."""

    def ticket(self, credential: bytes) -> str:
        """Return the ticket by which a valid certificate was made; empty if the run's owner has made it."""

    def group(self, credential: bytes) -> str:
        """Return the site or delegate toward whose `max_model_share` a valid certificate counts; empty for none."""

    def owner_signed(self, body: bytes, signature: bytes) -> bool:
        """Return whether the run's owner signed `body`."""


@dataclass(frozen=True)
class LocalMember:
    """The content of this member's record, without generation and incarnation."""

    peer_id: str
    name: str
    stage: int = -1
    addresses: tuple[str, ...] = ()
    capacity: int = 0
    throughput: float = 0.0
    state: MemberState = MemberState.JOINING
    version: str = ""
    devices: str = ""


class StatementSigner:
    """Signs and verifies statements of one run. All members of a simulation may share one cache."""

    def __init__(self, run_id: str, crypto: Crypto, credential: bytes) -> None:
        self._domain = _domain(run_id)
        self._crypto = crypto
        self.credential = credential
        self.cache: OrderedDict[bytes, Statement] = OrderedDict()

    def sign_record(self, member: LocalMember, generation: int, incarnation: int) -> MemberRecord:
        """Sign this member's record."""
        devices = member.devices.encode("ascii", "replace").decode()[:MAX_DEVICES]
        values = [
            bytes.fromhex(member.peer_id),
            member.name[:MAX_NAME],
            member.stage,
            list(member.addresses[:MAX_ADDRESSES]),
            member.capacity,
            float(member.throughput),
            generation,
            incarnation,
            int(member.state),
            member.version[:MAX_VERSION],
            *([devices] if devices else []),
        ]
        body: bytes = msgpack.packb(values)
        signature = self._crypto.sign(self._domain + body)
        return _read_record(body, signature, self.credential)

    def sign_failure(
        self, subject: str, incarnation: int, state: FailureState, evidence: Evidence, reporter: str
    ) -> FailureStatement:
        """Sign that another member is suspect or dead; `reporter` is this member."""
        ids = bytes.fromhex(subject), bytes.fromhex(reporter)
        body: bytes = msgpack.packb([ids[0], incarnation, int(state), int(evidence), ids[1]])
        signature = self._crypto.sign(self._domain + body)
        wire: bytes = msgpack.packb([_FAILURE, body, signature])
        return FailureStatement(subject, incarnation, state, evidence, reporter, wire)

    def sign_answer(self, subject: str, incarnation: int, reporter: str) -> AnswerStatement:
        """Sign that another member has answered; `reporter` is this member."""
        body: bytes = msgpack.packb([bytes.fromhex(subject), incarnation, bytes.fromhex(reporter)])
        wire: bytes = msgpack.packb([_ANSWER, body, self._crypto.sign(self._domain + body)])
        return AnswerStatement(subject, incarnation, reporter, wire)

    def read(self, wire: bytes) -> Statement:
        """Parse and verify a statement. Raises RefusedError."""
        statement = self.cache.get(wire)
        if statement is None:
            statement = self._read(wire)
            self.cache[wire] = statement
            if len(self.cache) > _MAX_CACHED:
                self.cache.popitem(last=False)
        return statement

    def _read(self, wire: bytes) -> Statement:
        if len(wire) > MAX_STATEMENT_BYTES:
            raise RefusedError("oversized", f"a statement of {len(wire)} bytes, at most {MAX_STATEMENT_BYTES}")
        parts = unpack_list(wire)
        if len(parts) == 4 and parts[0] == _RECORD:
            body, signature, credential = _typed(parts[1:], bytes, bytes, bytes)
            record = _read_record(body, signature, credential)
            if not self._crypto.certified(record.peer_id, credential):
                raise RefusedError("uncertified", f"{record.name!r} has no certificate of this run's owner")
            if self._crypto.certified_name(credential) not in (None, record.name):
                raise RefusedError("wrong-name", f"{record.peer_id[:8]} calls itself {record.name!r}")
            self._check(record.peer_id, body, signature)
            ticket = self._crypto.ticket(credential)
            group = self._crypto.group(credential)
            return replace(record, ticket=ticket, group=group) if ticket or group else record
        if len(parts) == 3 and parts[0] == _FAILURE:
            body, signature = _typed(parts[1:], bytes, bytes)
            failure = _read_failure(body, wire)
            self._check(failure.reporter, body, signature)
            return failure
        if len(parts) == 3 and parts[0] == _ANSWER:
            body, signature = _typed(parts[1:], bytes, bytes)
            subject, incarnation, reporter = _typed(unpack_list(body), bytes, int, bytes)
            number = _number(incarnation, "incarnation")
            answer = AnswerStatement(_identity(subject), number, _identity(reporter), wire)
            self._check(answer.reporter, body, signature)
            return answer
        if len(parts) == 3 and parts[0] == _REVOCATION:
            name, signature = _typed(parts[1:], str, bytes)
            if len(name) > MAX_NAME or not self._crypto.owner_signed(self._domain + _revocation_text(name), signature):
                raise RefusedError("bad-signature", "a revocation that the run's owner has not signed")
            return Revocation(name, wire)
        raise RefusedError("malformed", "an unknown kind of statement")

    def _check(self, signer: str, body: bytes, signature: bytes) -> None:
        if not self._crypto.verify(signer, self._domain + body, signature):
            raise RefusedError("bad-signature", f"not signed by {signer[:8]}")


def unpack_list(data: bytes) -> list[Any]:
    """Return the array in msgpack bytes. Raises RefusedError for anything else."""
    size = len(data)
    try:
        plain = unpack_untrusted(
            data,
            raw=False,
            max_str_len=min(size, MAX_ADDRESS),
            max_bin_len=size,
            max_array_len=min(size, 65536),
            max_map_len=0,
            max_ext_len=0,
        )
    except (ValueError, TypeError, RecursionError, msgpack.exceptions.UnpackException) as error:
        raise RefusedError("malformed", f"{type(error).__name__}: {str(error)[:80]}") from None
    if type(plain) is not list:
        raise RefusedError("malformed", f"expected an array, got {type(plain).__name__}")
    return plain


def _typed(values: list[Any], *types: type) -> list[Any]:
    """Return the values if they have exactly these types, in this order. Raises RefusedError otherwise."""
    if len(values) != len(types) or any(type(value) is not kind for value, kind in zip(values, types, strict=True)):
        raise RefusedError("malformed", "a field has the wrong type")
    return values


def _number(value: int, what: str, minimum: int = 0) -> int:
    if not minimum <= value < MAX_NUMBER:
        raise RefusedError("malformed", f"{what} {value} is out of range")
    return value


def _identity(raw: bytes) -> str:
    if len(raw) != 32:
        raise RefusedError("malformed", f"a key of {len(raw)} bytes")
    return raw.hex()


def _read_record(body: bytes, signature: bytes, credential: bytes) -> MemberRecord:
    values = unpack_list(body)
    key, name, stage, addresses, capacity, throughput, generation, incarnation, state, version = _typed(
        values[:10], bytes, str, int, list, int, float, int, int, int, str
    )
    (devices,) = _typed(values[10:11] or [""], str)
    _typed(values[11:] or [0], int)  # a stored record may end with a protocol level, which its signature covers
    if len(devices) > MAX_DEVICES or not devices.isprintable():
        raise RefusedError("malformed", "devices of a record")
    if len(name) > MAX_NAME or len(version) > MAX_VERSION or len(credential) > MAX_CREDENTIAL:
        raise RefusedError("oversized", "name, version or certificate of a record is too long")
    if len(addresses) > MAX_ADDRESSES or any(
        type(address) is not str or len(address) > MAX_ADDRESS for address in addresses
    ):
        raise RefusedError("malformed", "addresses of a record")
    if not 0.0 <= throughput < 1e18 or not 0 <= state <= MemberState.LEFT:
        raise RefusedError("malformed", "throughput or state of a record")
    return MemberRecord(
        peer_id=_identity(key),
        name=name,
        stage=_number(stage, "stage", -1),
        addresses=tuple(addresses),
        capacity=_number(capacity, "capacity"),
        throughput=throughput,
        generation=_number(generation, "generation"),
        incarnation=_number(incarnation, "incarnation"),
        state=MemberState(state),
        version=version,
        devices=devices,
        wire=msgpack.packb([_RECORD, body, signature, credential]),
        digest=int.from_bytes(hashlib.blake2b(body, digest_size=8).digest(), "big"),
    )


def _read_failure(body: bytes, wire: bytes) -> FailureStatement:
    subject, incarnation, state, evidence, reporter = _typed(unpack_list(body), bytes, int, int, int, bytes)
    if state not in (0, 1) or evidence not in (0, 1):
        raise RefusedError("malformed", "state or evidence of a failure statement")
    return FailureStatement(
        _identity(subject),
        _number(incarnation, "incarnation"),
        FailureState(state),
        Evidence(evidence),
        _identity(reporter),
        wire,
    )
