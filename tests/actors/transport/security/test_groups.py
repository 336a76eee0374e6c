"""Whose share of the model a certificate counts for."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity, Owner, certificate, read_chain, read_key
from actors.transport.security.vouchers import SEPARATE, Delegate, Voucher, install_renewal, renewal_for
from tests.actors.transport.helpers import RUN
from tests.actors.transport.security.test_vouchers import joined


@pytest.fixture
def owner(tmp_path: Path) -> Owner:
    return Owner.create(tmp_path / "owner")


def group(identity: Identity) -> str:
    crypto = RunCrypto(identity, RUN)
    assert crypto.certified(identity.peer_id, crypto.credential)
    return crypto.group(crypto.credential)


@pytest.mark.parametrize(("separate", "expected"), [(False, "delegate-lab"), (True, "")])
def test_tickets_count_for_their_delegate_also_after_a_renewal(
    owner: Owner, tmp_path: Path, separate: bool, expected: str
) -> None:
    lab = Delegate.create(owner, "lab", RUN, tmp_path / "lab", separate=separate)
    guest = joined(owner, tmp_path / "new", Voucher.issue(lab, "lab_bob", RUN, 9, "abc"))
    assert group(guest) == expected
    with pytest.MonkeyPatch.context() as patch:  # certificates count whole seconds, so it may not end later
        patch.setattr("actors.transport.security.identity.datetime", Later)
        renewal = renewal_for(owner, RunCrypto(guest, RUN).credential, Later.now(UTC), 0.0)
    install_renewal(guest, renewal)
    assert group(guest) == expected


class Later(datetime):
    @classmethod
    def now(cls, tz=None):
        return datetime.now(tz) + timedelta(hours=12)


@pytest.mark.parametrize("claim", ["site-other", SEPARATE])
def test_only_the_owner_names_a_group(owner: Owner, tmp_path: Path, claim: str) -> None:
    lab = Delegate.create(owner, "lab", RUN, tmp_path / "lab")
    voucher = Voucher.issue(lab, "lab_bob", RUN, 9)
    own, delegate = read_chain(voucher.certificate)
    key, ends = read_key(tmp_path / "lab" / "identity.key"), own.not_valid_after_utc
    forged = certificate(own.subject, own.public_key(), delegate.subject, key, ends, levels=1, holder=claim)
    chain = b"".join(one.public_bytes(serialization.Encoding.DER) for one in (forged, delegate))
    assert group(joined(owner, tmp_path / "bob", replace(voucher, certificate=chain))) == "delegate-lab"

    voucher, eve = Voucher.issue(owner, "eve", RUN, 9, holder="site-home"), Identity.load_or_create(tmp_path / "eve")
    (own,), public = read_chain(voucher.certificate), read_key(tmp_path / "eve" / "identity.key").public_key()
    key = Ed25519PrivateKey.from_private_bytes(voucher.key)
    forged = certificate(own.subject, public, own.subject, key, ends, holder=claim)
    eve.install(b"".join(one.public_bytes(serialization.Encoding.PEM) for one in (forged, own)), owner.ca_pem)
    assert group(eve) == "site-home"
