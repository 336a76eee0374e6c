"""Participants whose invitation the run's owner has revoked, and many keys of one ticket."""

from __future__ import annotations

from dataclasses import replace

from actors.membership.revocations import MAX_ANNOUNCED, MAX_CANDIDATES
from actors.membership.state.events import Received, Revoke, Update
from actors.membership.state.messages import DIGEST_ENTRY_BYTES, Digest, Gossip, MissingStatements, RecordRequest, Sync
from actors.membership.state.statements import revocation
from actors.run_events.membership import InvitationRevoked, RevocationRefused
from orchestrator.testing.stub_crypto import StubCrypto
from tests.actors.membership.support.helpers import RUN, SmallMesh


def mesh(count: int) -> SmallMesh:
    made = SmallMesh(count)
    made.secrets[""] = b"the owner"
    return made


def revoke(mesh: SmallMesh, name: str, run: str = RUN, signer: str = "") -> Revoke:
    return Revoke((revocation(run, name, StubCrypto(mesh.secrets, signer).sign),))


def test_a_revocation_reaches_all_members_and_removes_the_participant_for_good() -> None:
    small = mesh(8)
    small.give(2, revoke(small, "n5"))
    small.run(5.0)
    others = [core for number, core in enumerate(small.cores) if number != 5]
    assert all("n5" in core.revoked and small.peer(5) not in core.live for core in others)
    assert len({core.view_hash for core in others}) == 1
    assert small.changed(5, "revoked") == ["n5"], "it learns that it has to end"
    small.run(60.0)
    assert all(small.peer(5) not in core.live for core in others), "whatever it publishes"
    assert sum(isinstance(event, InvitationRevoked) for _, event in small.events) == 8


def test_a_member_that_has_missed_it_learns_it_by_push_pull() -> None:
    small = mesh(4)
    small.silent.add(3)
    small.give(0, revoke(small, "somebody"))
    small.run(1.0)
    small.silent.clear()
    small.run(90.0, delivers=lambda message: not isinstance(message, Gossip))
    assert "somebody" in small.cores[3].revoked


def test_only_the_owner_of_this_run_can_revoke() -> None:
    small = mesh(3)
    small.give(0, revoke(small, "n1", signer=small.peer(2)))
    small.give(0, revoke(small, "n1", run="another"))
    assert not small.cores[0].revoked and small.cores[0].refused["bad-signature"] == 2


def test_who_comes_with_a_revoked_invitation_is_told() -> None:
    small = mesh(3)
    small.give(0, revoke(small, "n2"))
    answer = small.give(0, _sync(small, 2))
    assert Gossip(tuple(small.cores[0].revoked.values())) in answer


def _sync(small: SmallMesh, number: int) -> object:
    return Received(small.peer(number), Sync(0, False, (small.cores[number].record.wire,)))


def test_one_ticket_brings_a_few_keys_into_the_view_at_most() -> None:
    small = mesh(MAX_CANDIDATES + 3)
    core, signer = small.cores[0], small.signer(0)
    for number in range(1, MAX_CANDIDATES + 3):
        record = replace(small.cores[number].record, ticket="t")
        core._table.departed.clear()
        if core._table.is_live(record.peer_id):
            core._table.live.remove(record.peer_id)
            del core._table.records[record.peer_id]
        signer.cache[record.wire] = record
    for number in range(1, MAX_CANDIDATES + 3):
        small.give(0, _sync(small, number))
    assert len(core.live) == MAX_CANDIDATES and core.refused["ticket-crowded"] == 2


def test_the_name_of_a_delegate_revokes_all_its_tickets() -> None:
    small = mesh(5)
    for number, name in ((2, "lab_ann"), (3, "labs_bob")):
        small.give(number, Update({"name": name}))
    small.run(5.0)
    small.give(0, revoke(small, "lab"))
    small.run(60.0)
    assert set(small.cores[1].live) == {small.peer(number) for number in (0, 3, 4)}
    assert small.changed(2, "revoked")


def test_a_revocation_beyond_the_limit_is_reported(monkeypatch) -> None:
    monkeypatch.setattr("actors.membership.revocations.MAX_REVOCATIONS", 1)
    small = mesh(3)
    for name in ("first", "second"):
        small.give(0, revoke(small, name))
    assert [event for _, event in small.events if isinstance(event, RevocationRefused)] == [
        RevocationRefused("second", 1)
    ]


def statements_in(messages) -> list[bytes]:
    return [wire for message in messages if isinstance(message, MissingStatements) for wire in message.updates]


def test_thousands_of_revocations_spread_and_a_further_one_costs_only_its_bucket() -> None:
    small = mesh(3)
    for number in range(3000):
        small.give(number % 2, revoke(small, f"banned{number}"))
    small.run(60.0)
    assert [len(core.revoked) for core in small.cores] == [3000] * 3
    assert sum(isinstance(event, InvitationRevoked) for _, event in small.events) == 3 * MAX_ANNOUNCED
    small.give(0, revoke(small, "late"))
    digest = small.give(1, _sync(small, 0))[0]
    sent = statements_in(small.give(0, Received(small.peer(1), digest)))
    assert small.cores[0].revoked["late"] in sent
    assert len(sent) < 30
    small.give(0, revoke(small, "n2"))
    small.run(2.0, delivers=lambda message: not isinstance(message, MissingStatements))
    assert "n2" in small.cores[1].revoked, "one that removes a member is still broadcast"


def test_a_release_without_buckets_gets_the_revocations_on_either_side_of_a_push_pull() -> None:
    small = mesh(2)
    small.give(0, revoke(small, "somebody"))
    digest = small.give(0, _sync(small, 1))[0]
    ids = b"".join(digest.entries[at : at + 8] for at in range(0, len(digest.entries), DIGEST_ENTRY_BYTES))
    for message in (RecordRequest(ids), Digest(0, b"")):
        assert small.cores[0].revoked["somebody"] in statements_in(small.give(0, Received(small.peer(1), message)))
