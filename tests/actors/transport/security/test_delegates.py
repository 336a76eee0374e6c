"""Tickets of delegates, and the renewal of tickets."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity, Owner, chain_as_der
from actors.transport.security.tls import TlsContexts
from actors.transport.security.vouchers import Delegate, Voucher, install_renewal, renewal_for
from actors.transport.wire.errors import IdentityError
from tests.actors.transport.helpers import RUN, invite, made_days_ago
from tests.actors.transport.security.test_vouchers import joined, shake_hands


@pytest.fixture
def owner(tmp_path: Path) -> Owner:
    return Owner.create(tmp_path / "owner")


def accepted(identity: Identity) -> bool:
    crypto = RunCrypto(identity, RUN)
    return crypto.certified(identity.peer_id, crypto.credential)


@pytest.mark.parametrize(("name", "valid"), [("lab_bob", True), ("bob", False), ("labs_bob", False)])
def test_a_delegate_makes_tickets_under_its_own_name(owner: Owner, tmp_path: Path, name: str, valid: bool) -> None:
    voucher = Voucher.issue(Delegate.create(owner, "lab", RUN, tmp_path / "lab"), name, RUN, 9)
    voucher.check(chain_as_der(owner.ca_pem))
    newcomer, ann = joined(owner, tmp_path / "new", voucher), invite(owner, tmp_path, "ann")
    assert shake_hands(ann, newcomer) == (newcomer.peer_id, ann.peer_id)
    assert accepted(newcomer) is valid


@pytest.mark.parametrize("group", ["a" * 32, "a/b", "group"])
def test_a_voucher_with_an_odd_group_is_refused(owner: Owner, tmp_path: Path, group: str) -> None:
    voucher = Voucher.issue(Delegate.create(owner, "lab", RUN, tmp_path / "lab"), "lab_bob", RUN, 9, group)
    assert not accepted(joined(owner, tmp_path / "new", voucher))


def test_a_delegate_makes_no_participant_without_a_ticket(owner: Owner, tmp_path: Path) -> None:
    lab, identity = Delegate.create(owner, "lab", RUN, tmp_path / "lab"), Identity.load_or_create(tmp_path / "new")
    identity.install(lab.issue(identity.public_key, "lab", RUN), owner.ca_pem)
    assert not accepted(identity) and not accepted(Identity.load_or_create(tmp_path / "lab"))


def test_what_is_no_delegate_is_refused_with_a_reason(owner: Owner, tmp_path: Path) -> None:
    Delegate.create(owner, "lab", "another", tmp_path / "lab")
    invite(owner, tmp_path, "ann")
    for folder, text in (("lab", "another run"), ("ann", "key of a participant"), ("none", "does not exist")):
        with pytest.raises(IdentityError, match=text):
            Delegate(tmp_path / folder, RUN)
    for name, folder, text in (("a_b", "new", "cannot name"), ("lab", "ann", "exists")):
        with pytest.raises(IdentityError, match=text):
            Delegate.create(owner, name, RUN, tmp_path / folder)


def test_a_renewal_is_due_after_a_share_of_the_time(owner: Owner, tmp_path: Path) -> None:
    bob = RunCrypto(joined(owner, tmp_path / "bob", Voucher.issue(owner, "bob", RUN, 10)), RUN).credential
    ann, now = RunCrypto(invite(owner, tmp_path, "ann"), RUN).credential, datetime.now(UTC)
    assert [bool(renewal_for(owner, bob, now + timedelta(days), 0.5)) for days in (4.9, 5.1)] == [False, True]
    assert renewal_for(owner, ann, now, 0.0) is None, "it has no ticket"


def test_only_the_owner_extends_a_ticket_and_it_stays_the_same(owner: Owner, tmp_path: Path) -> None:
    with made_days_ago(8):
        bob, eve = (joined(owner, tmp_path / one, Voucher.issue(owner, "bob", RUN, 10, "ab")) for one in "be")
    old, now = RunCrypto(bob, RUN), datetime.now(UTC)
    renewal = renewal_for(owner, old.credential, now, 0.5)
    forged = renewal_for(Owner.create(tmp_path / "other"), old.credential, now, 0.5)
    for identity, wrong in ((bob, forged), (bob, b"noise"), (eve, renewal), (invite(owner, tmp_path, "ann"), renewal)):
        with pytest.raises(IdentityError):
            install_renewal(identity, wrong)
    assert RunCrypto(bob, RUN).credential == old.credential
    install_renewal(bob, renewal)
    assert accepted(bob) and round((bob.expiry - now) / timedelta(1)) == 10
    assert old.ticket(RunCrypto(bob, RUN).credential) == old.ticket(old.credential)
    with pytest.raises(IdentityError, match="does not extend"):
        install_renewal(bob, renewal)


def test_a_renewal_from_a_clock_that_is_ahead_does_not_replace_a_valid_certificate(
    owner: Owner, tmp_path: Path
) -> None:
    bob = joined(owner, tmp_path / "bob", Voucher.issue(owner, "bob", RUN, 90))
    with made_days_ago(-60):
        early = renewal_for(owner, RunCrypto(bob, RUN).credential, datetime.now(UTC) + timedelta(60), 0.5)
    with pytest.raises(IdentityError, match="clock"):
        install_renewal(bob, early)
    assert accepted(bob)


def test_a_process_shows_its_renewed_certificate_without_a_restart(
    owner: Owner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with made_days_ago(11):
        bob = joined(owner, tmp_path / "bob", Voucher.issue(owner, "bob", RUN, 10))
    ann, contexts = invite(owner, tmp_path, "ann"), TlsContexts(bob)
    monkeypatch.setitem(shake_hands.__globals__, "client_context", lambda identity: contexts.client)
    install_renewal(bob, renewal_for(owner, RunCrypto(bob, RUN).credential, datetime.now(UTC), 0.5))
    with pytest.raises(ssl.SSLError, match="expired"):
        shake_hands(ann, bob)
    contexts.reload()
    assert shake_hands(ann, bob) == (bob.peer_id, ann.peer_id)
