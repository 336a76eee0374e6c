"""Messages and statements at their limits: the maximum passes, one more does not."""

from __future__ import annotations

from typing import Any

import msgpack
import pytest

from actors.membership.state import statements
from actors.membership.state.messages import (
    MAX_MESSAGE_BYTES,
    Digest,
    Gossip,
    Message,
    MissingStatements,
    Nack,
    Ping,
    PingRequest,
    RecordRequest,
    decode,
    encode,
)
from actors.membership.state.statements import (
    Evidence,
    FailureState,
    LocalMember,
    MemberState,
    RefusedError,
    StatementSigner,
)
from orchestrator.testing.stub_crypto import StubCrypto, credential_of

PEER, OTHER = "5a" * 32, "6b" * 32
SECRETS = {PEER: b"secret", OTHER: b"another"}
CRYPTO = StubCrypto(SECRETS, PEER)


def signer(run_id: str = "run") -> StatementSigner:
    return StatementSigner(run_id, CRYPTO, credential_of(PEER))


def reason(wire: bytes, at: StatementSigner | None = None) -> str | None:
    """Return the reason for which a statement is refused, or None."""
    try:
        (at or signer()).read(wire)
    except RefusedError as error:
        return error.reason
    return None


def signed(kind: int, values: list[Any], credential: bytes | None = None) -> bytes:
    """Return a statement with a valid signature and any content."""
    body = msgpack.packb(values)
    parts = [kind, body, CRYPTO.sign(signer()._domain + body)]
    if kind == 1:
        parts.append(credential_of(PEER) if credential is None else credential)
    wire: bytes = msgpack.packb(parts)
    return wire


def record(**changes: Any) -> bytes:
    """A record, with some fields changed."""
    fields: dict[str, Any] = {
        "key": bytes.fromhex(PEER),
        "name": "ann",
        "stage": 0,
        "addresses": ["tcp:a:1"],
        "capacity": 0,
        "throughput": 0.0,
        "generation": 1,
        "incarnation": 1,
        "state": 1,
        "version": "1",
    }
    return signed(1, list({**fields, **changes}.values()))


def failure(**changes: Any) -> bytes:
    key = bytes.fromhex(PEER)
    fields = {"subject": key, "incarnation": 1, "state": 0, "evidence": 0, "reporter": key}
    return signed(2, list({**fields, **changes}.values()))


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({}, None),
        ({"name": "x" * 64}, None),
        ({"name": "x" * 65}, "oversized"),
        ({"version": "x" * 32}, None),
        ({"version": "x" * 33}, "oversized"),
        ({"stage": -1}, None),
        ({"stage": -2}, "malformed"),
        ({"addresses": []}, None),
        ({"addresses": ["x" * 256] * 8}, None),
        ({"addresses": ["x"] * 9}, "malformed"),
        ({"addresses": ["x" * 257]}, "malformed"),
        ({"addresses": ["x", b"x"]}, "malformed"),
        ({"capacity": (1 << 62) - 1}, None),
        ({"capacity": 1 << 62}, "malformed"),
        ({"capacity": -1}, "malformed"),
        ({"throughput": 0.99e18}, None),
        ({"throughput": 1e18}, "malformed"),
        ({"throughput": -1e-9}, "malformed"),
        ({"generation": 0}, None),
        ({"generation": -1}, "malformed"),
        ({"incarnation": 0}, None),
        ({"incarnation": 1 << 62}, "malformed"),
        ({"state": 0}, None),
        ({"state": 3}, None),
        ({"state": 4}, "malformed"),
        ({"state": -1}, "malformed"),
        ({"key": bytes(31)}, "malformed"),
        ({"key": bytes(33)}, "malformed"),
        ({"more": 1}, "malformed"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_limits_of_a_record(changes: dict[str, Any], why: str | None) -> None:
    assert reason(record(**changes)) == why


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({}, None),
        ({"state": 1, "evidence": 1}, None),
        ({"state": 2}, "malformed"),
        ({"state": -1}, "malformed"),
        ({"evidence": 2}, "malformed"),
        ({"incarnation": -1}, "malformed"),
        ({"incarnation": (1 << 62) - 1}, None),
        ({"subject": bytes(31)}, "malformed"),
        ({"reporter": bytes(31)}, "malformed"),
        ({"reporter": bytes.fromhex(OTHER)}, "bad-signature"),
        ({"subject": bytes.fromhex(OTHER)}, None),
    ],
    ids=str,
)
def test_limits_of_a_failure_statement(changes: dict[str, Any], why: str | None) -> None:
    assert reason(failure(**changes)) == why


@pytest.mark.parametrize(
    ("parts", "why"),
    [([1, b"", b""], "malformed"), ([2, b"", b"", b""], "malformed"), ([3, b"", b""], "malformed"), ([], "malformed")],
)
def test_other_statement_types_are_refused(parts: list[Any], why: str) -> None:
    assert reason(msgpack.packb(parts)) == why


def test_certificates_and_statements_have_a_maximum_size() -> None:
    values = msgpack.unpackb(msgpack.unpackb(record())[1])
    assert reason(signed(1, values, bytes(2048))) == "uncertified"
    assert reason(signed(1, values, bytes(2049))) == "oversized"
    assert reason(b"\x90" + bytes(4095)) == "malformed"
    assert reason(b"\x90" + bytes(4096)) == "oversized"


def test_the_local_record_is_truncated_to_the_limits() -> None:
    member = LocalMember(
        PEER, "n" * 70, 3, tuple(f"tcp:{number}:1" for number in range(10)), 5, 6, MemberState.DRAINING, "v" * 40
    )
    made = signer().sign_record(member, 4, 9)
    assert (made.name, made.version) == ("n" * 64, "v" * 32)
    assert made.addresses == tuple(f"tcp:{number}:1" for number in range(8))
    assert (made.stage, made.capacity, made.throughput, made.generation, made.incarnation) == (3, 5, 6.0, 4, 9)
    assert signer().read(made.wire) == made


def test_the_digest_covers_only_the_record_body() -> None:
    one = signer().sign_record(LocalMember(PEER, "ann"), 1, 1)
    same = StatementSigner("another run", CRYPTO, b"").sign_record(LocalMember(PEER, "ann"), 1, 1)
    assert one.digest == same.digest
    others = [
        signer().sign_record(LocalMember(PEER, "bob"), 1, 1),
        signer().sign_record(LocalMember(PEER, "ann"), 1, 2),
    ]
    assert len({one.digest, *(each.digest for each in others)}) == 3
    assert 0 <= one.digest < 1 << 64


def test_verified_statements_are_cached_and_the_oldest_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(statements, "_MAX_CACHED", 2)
    at = signer()
    wires = [signer().sign_record(LocalMember(PEER, "ann"), 1, incarnation).wire for incarnation in (1, 2, 3)]
    opened = [at.read(wire) for wire in wires]
    assert list(at.cache) == wires[1:]
    assert at.read(wires[2]) is opened[2]
    assert at.read(wires[0]) == opened[0]
    assert reason(b"\x90", at) == "malformed"
    assert len(at.cache) == 2, "refused statements are not cached"


def test_a_failure_statement_keeps_its_values() -> None:
    made = signer().sign_failure(OTHER, 7, FailureState.DEAD, Evidence.REFUSED, PEER)
    assert (made.subject, made.incarnation, made.reporter) == (OTHER, 7, PEER)
    assert signer().read(made.wire) == made
    assert reason(made.wire, signer("another run")) == "bad-signature"


# --- messages -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("message", "why"),
    [
        (Gossip((b"x",) * 64), None),
        (Gossip((b"x",) * 65), "oversized"),
        (Ping(1, 2, (b"x",) * 65), "oversized"),
        (MissingStatements((b"x",) * 512), None),
        (MissingStatements((b"x",) * 513), "oversized"),
        (Gossip((bytes(4096),)), None),
        (Gossip((bytes(4097),)), "oversized"),
        (Ping((1 << 64) - 1, (1 << 64) - 1), None),
        (PingRequest(1, "ab" * 32), None),
        (PingRequest(1, "ab" * 31), "malformed"),
        (Digest(0, bytes(17)), None),
        (Digest(0, bytes(16)), "malformed"),
        (Digest(0, bytes(MAX_MESSAGE_BYTES - 17)), "malformed"),
        (RecordRequest(bytes(8)), None),
        (RecordRequest(bytes(17)), "malformed"),
        (RecordRequest(b""), None),
    ],
    ids=lambda value: str(value)[:24],
)
def test_limits_of_a_message(message: Message, why: str | None) -> None:
    try:
        assert decode(encode(message)) == message
        found = None
    except RefusedError as error:
        found = error.reason
    assert found == why


def test_a_message_has_at_most_half_a_mebibyte() -> None:
    full = RecordRequest(bytes((1 << 19) - 8 - 8))
    assert decode(encode(full)) == full
    with pytest.raises(RefusedError, match="oversized"):
        decode(bytes((1 << 19) + 1))
    with pytest.raises(RefusedError, match="malformed"):
        decode(bytes(1 << 19))


@pytest.mark.parametrize(
    "values",
    [[0, -1, 2, []], [0, 1, -2, []], [0, True, 1, []], [3, 1, 1], [3, 1, None], [5, 1, 0, []], [9, 1], [1.0, 1, 2, []]],
    ids=str,
)
def test_a_field_of_the_wrong_type_is_refused(values: list[Any]) -> None:
    with pytest.raises(RefusedError, match="malformed"):
        decode(msgpack.packb(values))


def test_both_values_of_a_flag_survive_encoding() -> None:
    for refused in (False, True):
        assert decode(encode(Nack(3, refused))) == Nack(3, refused)
