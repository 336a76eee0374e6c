"""Signed statements and messages: encoding, and refusal of invalid bytes."""

from __future__ import annotations

import random
import tracemalloc
from dataclasses import replace
from pathlib import Path

import msgpack
import pytest

from actors.membership.state.messages import (
    Ack,
    Digest,
    Gossip,
    Message,
    MissingStatements,
    Nack,
    Ping,
    PingRequest,
    RecordRequest,
    Sync,
    decode,
    encode,
)
from actors.membership.state.statements import (
    MAX_CREDENTIAL,
    Evidence,
    FailureState,
    FailureStatement,
    LocalMember,
    MemberRecord,
    MemberState,
    RefusedError,
    StatementSigner,
)
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity, Owner

RUN = "statements"


def identity(owner: Owner, folder: Path, name: str, run_id: str = RUN) -> Identity:
    """An identity with a certificate."""
    made = Identity.load_or_create(folder / name)
    made.install(owner.issue(made.public_key, name, run_id), owner.ca_pem)
    return made


def signer_of(made: Identity, run_id: str = RUN) -> StatementSigner:
    """Signs with real keys."""
    crypto = RunCrypto(made, run_id)
    return StatementSigner(run_id, crypto, crypto.credential)


def member_of(made: Identity) -> LocalMember:
    """A member with all fields set."""
    return LocalMember(
        made.peer_id, made.name, 3, ("tcp:192.0.2.1:4000", "iroh:abc"), 7 << 30, 812.5, MemberState.ACTIVE, "1.2"
    )


def refusal(signer: StatementSigner, wire: bytes) -> str:
    """Return the reason for which a statement is refused."""
    with pytest.raises(RefusedError) as caught:
        signer.read(wire)
    assert "\n" not in str(caught.value)
    return caught.value.reason


def test_records_and_failure_statements_survive_encoding(tmp_path: Path) -> None:
    owner = Owner.create(tmp_path / "owner")
    ann, bob = (identity(owner, tmp_path, name) for name in ("ann", "bob"))
    made = signer_of(ann).sign_record(member_of(ann), 17, 19)
    read = signer_of(bob).read(made.wire)
    assert isinstance(read, MemberRecord)
    assert read == made
    assert (read.name, read.stage, read.capacity, read.throughput) == ("ann", 3, 7 << 30, 812.5)
    assert (read.generation, read.incarnation, read.state, read.version) == (17, 19, MemberState.ACTIVE, "1.2")
    assert read.addresses == ("tcp:192.0.2.1:4000", "iroh:abc")
    death = signer_of(ann).sign_failure(bob.peer_id, 4, FailureState.DEAD, Evidence.REFUSED, ann.peer_id)
    assert signer_of(bob).read(death.wire) == death
    assert len(made.wire) < 1000
    assert len(death.wire) < 200


def test_only_the_member_itself_can_sign_its_record(tmp_path: Path) -> None:
    owner = Owner.create(tmp_path / "owner")
    ann, bob = (identity(owner, tmp_path, name) for name in ("ann", "bob"))
    forged = signer_of(bob).sign_record(replace(member_of(ann)), 1, 99)
    assert refusal(signer_of(bob), forged.wire) == "uncertified"  # bob's certificate is not for ann's key
    _, body, signature, _ = msgpack.unpackb(forged.wire)
    credential = signer_of(ann).credential
    assert refusal(signer_of(bob), msgpack.packb([1, body, signature, credential])) == "bad-signature"
    forged_death = signer_of(bob).sign_failure(bob.peer_id, 4, FailureState.DEAD, Evidence.SILENT, ann.peer_id)
    assert refusal(signer_of(bob), forged_death.wire) == "bad-signature"


def test_keys_of_other_owners_and_other_runs_are_refused(tmp_path: Path) -> None:
    owner, foreign = Owner.create(tmp_path / "owner"), Owner.create(tmp_path / "foreign")
    ann = identity(owner, tmp_path, "ann")
    eve = identity(foreign, tmp_path, "eve")
    assert refusal(signer_of(ann), signer_of(eve).sign_record(member_of(eve), 1, 1).wire) == "uncertified"
    old = identity(owner, tmp_path, "old", "another-run")
    assert (
        refusal(signer_of(ann), signer_of(old, "another-run").sign_record(member_of(old), 1, 1).wire) == "uncertified"
    )
    crypto = RunCrypto(ann, RUN)
    replayed = StatementSigner("another-run", crypto, crypto.credential).sign_record(member_of(ann), 1, 1)
    assert refusal(signer_of(ann), replayed.wire) == "bad-signature"


def test_truncated_and_changed_records_are_refused(tmp_path: Path) -> None:
    owner = Owner.create(tmp_path / "owner")
    ann = identity(owner, tmp_path, "ann")
    wire = signer_of(ann).sign_record(member_of(ann), 1, 1).wire
    for end in range(0, len(wire), 7):
        refusal(signer_of(ann), wire[:end])
    for place in range(0, len(wire), 5):
        changed = bytearray(wire)
        changed[place] ^= 0x10
        refusal(signer_of(ann), bytes(changed))


@pytest.mark.parametrize(
    ("place", "value"),
    [
        (0, b"short"),
        (1, "x" * 65),
        (2, -2),
        (2, 1 << 63),
        (3, ["tcp:a:1"] * 9),
        (3, ["x" * 257]),
        (3, [7]),
        (4, -1),
        (5, float("nan")),
        (5, float("inf")),
        (5, -1.0),
        (5, 3),
        (7, -1),
        (8, 4),
        (9, "v" * 33),
        (7, True),
    ],
)
def test_signed_records_with_invalid_values_are_refused(tmp_path: Path, place: int, value: object) -> None:
    """The member itself signs values that are not allowed."""
    owner = Owner.create(tmp_path / "owner")
    ann = identity(owner, tmp_path, "ann")
    crypto = RunCrypto(ann, RUN)
    signer = signer_of(ann)
    _, body, _, credential = msgpack.unpackb(signer.sign_record(member_of(ann), 1, 1).wire)
    values = msgpack.unpackb(body)
    values[place] = value
    changed = msgpack.packb(values)
    wire = msgpack.packb([1, changed, crypto.sign(signer._domain + changed), credential])
    assert refusal(signer_of(ann), wire) in ("malformed", "oversized")


def test_oversized_statements_are_refused_before_they_are_parsed(tmp_path: Path) -> None:
    owner = Owner.create(tmp_path / "owner")
    ann = identity(owner, tmp_path, "ann")
    signer = signer_of(ann)
    assert refusal(signer, b"\x90" * 5000) == "oversized"
    _, body, signature, _ = msgpack.unpackb(signer.sign_record(member_of(ann), 1, 1).wire)
    assert refusal(signer, msgpack.packb([1, body, signature, bytes(MAX_CREDENTIAL + 1)])) == "oversized"
    assert not signer.cache


MESSAGES: list[Message] = [
    Ping(3, (1 << 64) - 1, (b"a", b"bc")),
    Ack(0, 5),
    PingRequest(9, "ab" * 32, (b"x",)),
    Nack(2, refused=True),
    Gossip((b"1", b"2")),
    Sync(7, True, (b"me",)),
    Digest(8, bytes(34)),
    RecordRequest(bytes(16)),
    MissingStatements((b"1",) * 300),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_messages_survive_encoding_and_truncated_ones_are_refused(message: Message) -> None:
    data = encode(message)
    assert decode(data) == message
    for end in range(len(data)):
        with pytest.raises(RefusedError):
            decode(data[:end])


@pytest.mark.parametrize(
    "values",
    [
        [],
        [9],
        [-1, 2],
        ["0", 1, 2, []],
        [True, 1, 2, []],
        [0, 1, 2],
        [0, 1, 2, [], 3],
        [0, -1, 2, []],
        [0, 1 << 63, 1.0, []],
        [0, 1, 2, {}],
        [0, 1, 2, [1]],
        [0, 1, 2, [b"x" * 4097]],
        [0, 1, 2, [b"x"] * 65],
        [2, 1, b"short", []],
        [3, 1, 1],
        [6, 1, bytes(18)],
        [7, bytes(9)],
        {0: 1},
        7,
        None,
    ],
    ids=lambda values: str(values)[:24],
)
def test_arrays_that_are_not_messages_are_refused(values: object) -> None:
    with pytest.raises(RefusedError):
        decode(msgpack.packb(values))


def test_huge_claimed_lengths_are_refused_without_allocating() -> None:
    deep = b"\x91" * 100_000
    claims = [b"\xdd\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff", b"\xdf\xff\xff\xff\xff", b"\xc9\xff\xff\xff\xff\x01"]
    for data in (deep, *claims, bytes(600 << 10), random.Random(1).randbytes(1000)):
        with pytest.raises(RefusedError):
            decode(data)


def test_nested_arrays_that_each_claim_the_whole_message_take_no_memory() -> None:
    tracemalloc.start()
    try:
        with pytest.raises(RefusedError):
            decode(b"\xdc\xea\x60" * 500 + bytes(60_000))
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_a_failure_statement_names_its_reporter(tmp_path: Path) -> None:
    owner = Owner.create(tmp_path / "owner")
    ann = identity(owner, tmp_path, "ann")
    death = signer_of(ann).read(
        signer_of(ann).sign_failure("cd" * 32, 1, FailureState.SUSPECT, Evidence.SILENT, ann.peer_id).wire
    )
    assert isinstance(death, FailureStatement)
    assert death.reporter == ann.peer_id
