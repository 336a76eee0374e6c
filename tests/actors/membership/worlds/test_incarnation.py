"""Of two statements about one member, the one with the higher incarnation wins."""

from __future__ import annotations

import dataclasses
import random

import pytest

from actors.membership import statement_handler
from actors.membership.membership import Membership
from actors.membership.state.events import Changed, Update
from actors.membership.state.messages import Ack, Ping
from actors.membership.state.statements import MAX_NUMBER, LocalMember, MemberRecord, MemberState, StatementSigner
from actors.run_events.membership import IncarnationRaised, MemberJoined, MemberLeft
from orchestrator.testing.stub_crypto import StubCrypto, credential_of
from tests.actors.membership.support.helpers import LAN, RUN
from tests.actors.membership.support.solo import Solo, messages

SUBJECT = 4


def changes(solo: Solo) -> list[tuple[str, int]]:
    return [(one.what, solo.number(one.peer)) for _, one in solo.log if isinstance(one, Changed)]


def updates(solo: Solo) -> tuple[bytes, ...]:
    """Return the updates that the core sends to another member."""
    (answer,) = [one for one in messages(solo.says(6, Ping(1, solo.core.view_hash))) if isinstance(one, Ack)]
    return answer.updates


@pytest.mark.parametrize(
    ("incarnation", "wins"),
    [(4, False), (5, False), (6, True), (60, True)],
    ids=["older", "same", "newer", "far newer"],
)
def test_a_record_replaces_one_with_a_lower_incarnation(incarnation: int, wins: bool) -> None:
    solo = Solo(6)
    known = solo.record(SUBJECT, 5)
    solo.tell(known.wire)
    solo.log.clear()
    came = solo.record(SUBJECT, incarnation)
    solo.tell(came.wire)
    assert solo.core.records[solo.peer(SUBJECT)].wire == (came if wins else known).wire
    assert changes(solo) == ([("updated", SUBJECT)] if wins else [])
    assert solo.core.refused == ({"stale": 1} if incarnation < 5 else {})


def test_all_members_keep_the_same_one_of_two_records_with_equal_incarnation() -> None:
    """Two processes have the same key. The order of arrival must not matter."""
    one, other = Solo(6), Solo(6)
    duplicates = [one.record(SUBJECT, 5, throughput=rate).wire for rate in (1.0, 2.0)]
    for wire in duplicates:
        one.tell(wire)
    for wire in reversed(duplicates):
        other.tell(wire)
    assert one.core.records[one.peer(SUBJECT)] == other.core.records[one.peer(SUBJECT)]
    assert one.core.view_hash == other.core.view_hash
    assert sorted([one.core.refused["duplicate-identity"], other.core.refused["duplicate-identity"]]) == [0, 1]
    higher = max((one.record(SUBJECT, 5, throughput=rate) for rate in (1.0, 2.0)), key=lambda each: each.digest)
    assert one.core.records[one.peer(SUBJECT)] == higher


@pytest.mark.parametrize(("incarnation", "back"), [(4, False), (5, False), (6, True)])
def test_a_dead_member_returns_only_with_a_higher_incarnation(incarnation: int, back: bool) -> None:
    """With equal incarnations the death wins."""
    solo = Solo(6)
    solo.tell(solo.record(SUBJECT, 5).wire, solo.dead(SUBJECT, by=2, incarnation=5))
    solo.tell(solo.record(SUBJECT, incarnation).wire)
    assert (solo.peer(SUBJECT) in solo.core.live) is back
    assert len(solo.when("back", SUBJECT)) == back
    assert solo.events(MemberJoined) == (
        [MemberJoined("n4", solo.peer(SUBJECT), incarnation, returned=True)] if back else []
    )
    assert solo.core.refused == ({"stale": 1} if incarnation < 5 else {})


def test_a_repeated_death_statement_does_not_remove_a_member_that_refuted_it() -> None:
    solo = Solo(6)
    death = solo.dead(SUBJECT, by=2, incarnation=5)
    solo.tell(solo.record(SUBJECT, 5).wire, death, solo.record(SUBJECT, 6).wire, death)
    assert solo.peer(SUBJECT) in solo.core.live


@pytest.mark.parametrize(("incarnation", "back"), [(6, False), (7, False), (8, True)])
def test_a_member_that_left_returns_only_with_a_higher_incarnation(incarnation: int, back: bool) -> None:
    solo = Solo(6)
    solo.tell(solo.record(SUBJECT, 7, state=MemberState.LEFT).wire)
    assert solo.when("left", SUBJECT)
    assert solo.events(MemberLeft) == [MemberLeft("n4", solo.peer(SUBJECT))]
    solo.tell(solo.record(SUBJECT, incarnation).wire)
    assert (solo.peer(SUBJECT) in solo.core.live) is back


def test_a_left_record_received_eight_times_is_not_sent_again() -> None:
    solo = Solo(6, probe_interval_s=1e6)
    left = solo.record(SUBJECT, 7, state=MemberState.LEFT).wire
    for _ in range(1 + LAN.min_transmits - 1):
        solo.tell(left)
    assert updates(solo) == (left,)
    solo.tell(left)
    assert updates(solo) == ()


def test_a_left_record_of_an_unknown_member_is_ignored() -> None:
    solo = Solo(6)
    peer = "5a" * 32
    solo._mesh.secrets[peer] = b"secret"
    signer = StatementSigner(RUN, StubCrypto(solo._mesh.secrets, peer), credential_of(peer))
    solo.tell(signer.sign_record(LocalMember(peer, "stray", state=MemberState.LEFT), 1, 1).wire)
    assert peer not in solo.core.records
    solo.tell(signer.sign_record(LocalMember(peer, "stray", state=MemberState.JOINING), 1, 1).wire)
    assert peer in solo.core.live
    assert changes_of(solo, peer) == ["joined"]
    assert solo.events(MemberJoined) == [MemberJoined("stray", peer, 1, returned=False)]
    assert signer.sign_record(LocalMember(peer, "stray", state=MemberState.JOINING), 1, 1).wire in updates(solo)


def changes_of(solo: Solo, peer: str) -> list[str]:
    return [one.what for _, one in solo.log if isinstance(one, Changed) and one.peer == peer]


def test_members_above_the_table_limit_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(statement_handler, "MAX_MEMBERS", 7)
    solo = Solo(6)
    peer = "5a" * 32
    solo._mesh.secrets[peer] = b"secret"
    signer = StatementSigner(RUN, StubCrypto(solo._mesh.secrets, peer), credential_of(peer))
    solo.tell(signer.sign_record(LocalMember(peer, "stray"), 1, 1).wire)
    assert peer not in solo.core.records
    assert solo.core.refused == {"too-many-members": 1}
    monkeypatch.setattr(statement_handler, "MAX_MEMBERS", 8)
    solo.tell(signer.sign_record(LocalMember(peer, "stray"), 1, 1).wire)
    assert peer in solo.core.live


# --- our own --------------------------------------------------------------------------------------------------------


def test_each_update_raises_the_incarnation_and_keeps_the_generation() -> None:
    solo = Solo(6)
    for number, change in enumerate(({"stage": 3}, {"throughput": 5.0}), start=2):
        solo.give(Update(change))
        assert (solo.core.record.incarnation, solo.core.record.generation) == (number, 1)
    assert (solo.core.record.stage, solo.core.record.throughput) == (3, 5.0)
    assert updates(solo) == (solo.core.record.wire,), "the older record is not sent again"


def own(generation: int, incarnation: int, **changes: object) -> MemberRecord:
    solo = Solo(6)
    return solo.record(0, incarnation, generation, **changes)


@pytest.mark.parametrize(
    ("generation", "incarnation", "raised_generation", "raised_incarnation"),
    [
        (900, 950, 951, 951),  # an earlier process, whose folder is lost
        (1, 40, 1, 41),  # the same process
    ],
)
def test_the_core_continues_above_an_incarnation_that_others_remember(
    generation: int, incarnation: int, raised_generation: int, raised_incarnation: int
) -> None:
    solo = Solo(6)
    solo.tell(own(generation, incarnation, throughput=9.0).wire)
    assert (solo.core.record.generation, solo.core.record.incarnation) == (raised_generation, raised_incarnation)
    assert solo.core.record.throughput == 0.0, "the current value, not the remembered one"
    assert solo.events(IncarnationRaised) == [IncarnationRaised(incarnation)]
    solo.give(Update({"stage": 1}))
    assert (solo.core.record.generation, solo.core.record.incarnation) == (raised_generation, raised_incarnation + 1)


def test_copies_of_its_own_records_change_nothing() -> None:
    solo = Solo(6)
    first = solo.core.record
    solo.give(Update({"stage": 3}))
    solo.tell(first.wire, solo.core.record.wire)
    assert solo.core.record.incarnation == 2
    assert not solo.events(IncarnationRaised)
    assert solo.core.refused == {"stale": 1}


def test_a_duplicate_identity_raises_the_incarnation_at_most_once_a_second() -> None:
    solo = Solo(6)
    solo.tell(own(1, 1, throughput=9.0).wire)
    assert solo.core.record.incarnation == 2, "the same incarnation with other values"
    solo.run(0.9)
    solo.tell(own(1, 9, throughput=9.0).wire)
    assert solo.core.record.incarnation == 2
    solo.run(0.2)
    solo.tell(own(1, 9, throughput=9.0).wire)
    assert solo.core.record.incarnation == 10


def test_a_copy_of_this_identity_with_the_last_incarnation_is_refused() -> None:
    """There is no higher number to answer with."""
    solo = Solo(6)
    solo.tell(own(1, MAX_NUMBER - 1).wire)
    assert solo.core.record.incarnation == 1
    assert solo.core.refused == {"last-incarnation": 1}
    solo.give(Update({"stage": 3}))
    assert solo.core.record.incarnation == 2


def test_a_restarted_member_has_a_higher_incarnation_than_before() -> None:
    """Its generation is the Unix time of its start, which is above all earlier incarnations."""
    solo = Solo(6)
    before = solo.core.records[solo.peer(SUBJECT)]
    again = solo.record(SUBJECT, 1_700_000_000, generation=1_700_000_000)
    solo.tell(solo.dead(SUBJECT, by=2), again.wire)
    known = solo.core.records[solo.peer(SUBJECT)]
    assert known.generation == known.incarnation == 1_700_000_000 > before.incarnation
    assert solo.when("back", SUBJECT)


def test_a_core_starts_alone_with_its_generation_as_incarnation() -> None:
    solo = Solo(1)
    member = dataclasses.replace(solo._mesh.members[1], name="fresh")
    core = Membership(member, solo._mesh.signer(1), LAN, random.Random(1), 50.0, 77)
    assert (core.record.generation, core.record.incarnation, core.record.name) == (77, 77, "fresh")
    assert (core.live, dict(core.departed), core.left, core.health) == ([], {}, False, 0)
    assert core.next_deadline() == 50.0
