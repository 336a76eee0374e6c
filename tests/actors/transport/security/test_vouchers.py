"""Vouchers certify a key that the run's owner does not know, and nothing else."""

from __future__ import annotations

import random
import ssl
import warnings
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity, Owner, certificate
from actors.transport.security.tls import client_context, peer_id_of, server_context
from actors.transport.security.vouchers import Voucher
from actors.transport.wire.errors import IdentityError
from tests.actors.transport.helpers import RUN, invite

DER = serialization.Encoding.DER


@pytest.fixture
def owner(tmp_path: Path) -> Owner:
    return Owner.create(tmp_path / "owner")


def joined(owner: Owner, folder: Path, voucher: Voucher) -> Identity:
    identity = Identity.load_or_create(folder)
    voucher.redeem(identity, owner.ca_pem)
    return identity


def shake_hands(server: Identity, client: Identity) -> tuple[str, str]:
    """Return the peer ids that both sides see in a TLS handshake in memory."""
    first, second = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = [
        server_context(server).wrap_bio(first, second, server_side=True),
        client_context(client).wrap_bio(second, first),
    ]
    for _ in range(4):
        for side in sides:
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
    return peer_id_of(sides[0]), peer_id_of(sides[1])


def test_a_participant_with_a_voucher_and_an_invited_one_accept_each_other(owner: Owner, tmp_path: Path) -> None:
    invited, newcomer = (
        invite(owner, tmp_path, "ann"),
        joined(owner, tmp_path / "n", Voucher.issue(owner, "bob", RUN, 9)),
    )
    assert shake_hands(invited, newcomer) == (newcomer.peer_id, invited.peer_id)
    assert shake_hands(newcomer, invited) == (invited.peer_id, newcomer.peer_id)
    there, here = RunCrypto(newcomer, RUN), RunCrypto(invited, RUN)
    assert here.certified(newcomer.peer_id, there.credential) and here.certified_name(there.credential) == "bob"
    assert there.certified(invited.peer_id, here.credential)
    assert len(there.credential) < 1000, "records travel often"


def test_all_keys_of_one_voucher_have_its_ticket(owner: Owner, tmp_path: Path) -> None:
    voucher, other = (Voucher.issue(owner, "bob", RUN, 9) for _ in range(2))
    identities = [joined(owner, tmp_path / name, one) for name, one in (("a", voucher), ("b", voucher), ("c", other))]
    credentials = [RunCrypto(identity, RUN).credential for identity in identities]
    here = RunCrypto(invite(owner, tmp_path, "ann"), RUN)
    first, again, another = map(here.ticket, credentials)
    assert first == again != another and len(first) == 32
    assert here.ticket(here.credential) == ""


def test_a_key_is_certified_for_as_long_as_its_voucher_is_valid(owner: Owner, tmp_path: Path) -> None:
    voucher = Voucher.issue(owner, "bob", RUN, 9)
    assert joined(owner, tmp_path / "n", voucher).expiry == voucher.expiry
    assert timedelta(days=8) < voucher.expiry - datetime.now(UTC) <= timedelta(days=9)


def forged(owner: Owner, voucher: Voucher, identity: Identity, kind: str) -> list[x509.Certificate]:
    """Return a chain that must not be accepted."""
    own = x509.load_der_x509_certificate(voucher.certificate)
    key, ends = Ed25519PrivateKey.from_private_bytes(voucher.key), datetime.now(UTC) + timedelta(days=1)
    subject = Ed25519PublicKey.from_public_bytes(identity.public_key)
    if kind == "another name":
        name = x509.load_pem_x509_certificate(owner.issue(identity.public_key, "ann", RUN)).subject
        return [certificate(name, subject, own.subject, key, ends), own]
    if kind == "a voucher of a voucher":
        second = Ed25519PrivateKey.generate()
        middle = certificate(own.subject, second.public_key(), own.subject, key, ends, levels=1)
        return [certificate(own.subject, subject, own.subject, second, ends), middle, own]
    if kind == "signed by nobody":
        return [certificate(own.subject, subject, own.subject, Ed25519PrivateKey.generate(), ends), own]
    return [own]


@pytest.mark.parametrize("kind", ["another name", "a voucher of a voucher", "signed by nobody", "the voucher itself"])
def test_forged_chains_are_refused(owner: Owner, tmp_path: Path, kind: str) -> None:
    here, identity = RunCrypto(invite(owner, tmp_path, "ann"), RUN), Identity.load_or_create(tmp_path / "liar")
    chain = forged(owner, Voucher.issue(owner, "bob", RUN, 9), identity, kind)
    credential = b"".join(one.public_bytes(DER) for one in chain)
    assert here.certified_name(credential) is None and not here.certified(identity.peer_id, credential)


@pytest.mark.parametrize("change", [b"", b"\0", b"0\x82\xff\xff", b"0" * 1500])
def test_damaged_credentials_are_refused(owner: Owner, tmp_path: Path, change: bytes) -> None:
    here = RunCrypto(invite(owner, tmp_path, "ann"), RUN)
    assert here.certified_name(here.credential[:-1]) is None
    assert here.certified_name(here.credential + change) == ("ann" if not change else None)


def test_a_voucher_of_another_owner_certifies_nobody_here(owner: Owner, tmp_path: Path) -> None:
    other = Owner.create(tmp_path / "other")
    with pytest.raises(IdentityError, match="not signed by the authority"):
        joined(owner, tmp_path / "n", Voucher.issue(other, "bob", RUN, 9))


@pytest.mark.slow
def test_thousands_of_mutated_certificates_are_refused_without_an_error(owner: Owner, tmp_path: Path) -> None:
    """A participant that fails on what a peer sends restarts, so a member could keep all others from working."""
    newcomer = joined(owner, tmp_path / "n", Voucher.issue(owner, "bob", RUN, 9))
    here = RunCrypto(invite(owner, tmp_path, "ann"), RUN)
    credential, rng = RunCrypto(newcomer, RUN).credential, random.Random(1)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of the library, about serial numbers
        for _ in range(3000):
            mutated = bytearray(credential)
            mutated[rng.randrange(len(mutated))] = rng.randrange(256)
            if bytes(mutated) != credential:
                assert not here.certified(newcomer.peer_id, bytes(mutated))


def test_vouchers_of_a_group_are_different_tickets_with_the_same_beginning(owner: Owner, tmp_path: Path) -> None:
    machines = [
        RunCrypto(joined(owner, tmp_path / one, Voucher.issue(owner, one, RUN, 9, "ab12")), RUN) for one in "xy"
    ]
    tickets = {machines[0].ticket(one.credential) for one in machines}
    assert len(tickets) == 2 and all(ticket.startswith("ab12/") for ticket in tickets)
