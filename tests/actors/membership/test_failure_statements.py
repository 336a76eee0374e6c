"""Failure statements from other members: which ones count, and how far they spread."""

from __future__ import annotations

import pytest

from actors.membership.state.events import Leave
from actors.membership.state.messages import Ack, Gossip, Ping, RecordRequest
from actors.membership.state.statements import Evidence, FailureState, FailureStatement, MemberState, StatementSigner
from actors.membership.statement_handler import MAX_UNPROVEN, UnprovenStatements
from actors.run_events.membership import FailureRefuted
from orchestrator.testing.stub_crypto import StubCrypto, credential_of
from tests.actors.membership.support.helpers import LAN, RUN
from tests.actors.membership.support.solo import Solo, messages

SUBJECT = 4
REFUSED = Evidence.REFUSED


def unchanged(solo: Solo, *wires: bytes) -> None:
    """Check that these statements change nothing."""
    core = solo.core
    before = (core.view_hash, dict(core.records), dict(core.departed), dict(core.suspicions), core.record)
    solo.tell(*wires)
    assert (core.view_hash, dict(core.records), dict(core.departed), dict(core.suspicions), core.record) == before


def piggybacked(solo: Solo) -> tuple[bytes, ...]:
    """Return the updates on the answer to a ping from a member that is not suspected."""
    (answer,) = messages(solo.says(6, Ping(1, solo.core.view_hash)))
    assert isinstance(answer, Ack)
    return answer.updates


# --- about whom -----------------------------------------------------------------------------------------------------


def stranger() -> tuple[str, StatementSigner]:
    """Return a certified member of the run that no other member knows."""
    peer = "5a" * 32
    return peer, StatementSigner(RUN, StubCrypto({peer: b"secret"}, peer), credential_of(peer))


@pytest.mark.parametrize("state", list(FailureState))
def test_a_failure_statement_about_or_by_an_unknown_member_is_refused(state: FailureState) -> None:
    solo = Solo(6)
    peer, signer = stranger()
    solo._mesh.secrets[peer] = b"secret"
    by_it = signer.sign_failure(solo.peer(SUBJECT), 1, state, Evidence.SILENT, peer).wire
    of_it = solo._mesh.signer(2).sign_failure(peer, 1, state, Evidence.SILENT, solo.peer(2)).wire
    unchanged(solo, by_it, of_it)
    assert solo.core.refused == {"unknown-member": 2}


@pytest.mark.parametrize("state", list(FailureState))
@pytest.mark.parametrize(("reported", "raised_to"), [(0, None), (4, None), (5, 6)])
def test_a_current_statement_about_the_member_itself_is_refuted(
    state: FailureState, reported: int, raised_to: int | None
) -> None:
    """The member is at incarnation 5."""
    solo = Solo(6)
    for incarnation in (1, 2, 3, 4):
        solo.tell(solo.suspect(0, by=1, incarnation=incarnation))
    assert solo.core.record.incarnation == 5
    solo.log.clear()
    solo.tell(solo.failure(0, by=2, incarnation=reported, state=state), by=3)
    assert solo.core.record.incarnation == (raised_to or 5)
    reported = [] if raised_to is None else [FailureRefuted("n2", declared_dead=state is FailureState.DEAD)]
    assert solo.events(FailureRefuted) == reported
    assert solo.core.record.generation == 1, "the process is the same"
    solo.run(0.0)
    told_at_once = {number for _, number, gossip in solo.sent(Gossip) if solo.core.record.wire in gossip.updates}
    assert len(told_at_once) == (0 if raised_to is None else LAN.fanout)
    assert not solo.core.suspicions


def test_a_statement_about_an_unknown_incarnation_of_the_member_itself_makes_it_ask_for_the_record() -> None:
    """Only an earlier process of this member can have published it, and then the reporter has its record."""
    solo = Solo(6)
    solo.tell(solo.dead(0, by=2, incarnation=9), by=3)
    assert solo.core.record.incarnation == 1
    assert solo.core.refused == {"unproven": 1}
    assert [(to, request.ids.hex()) for _, to, request in solo.sent(RecordRequest)] == [(2, solo.peer(0)[:16])]
    solo.tell(solo.record(0, 9, throughput=9.0).wire, by=2)
    assert solo.core.record.incarnation == 10


def test_statements_about_departed_members_or_old_incarnations_have_no_effect() -> None:
    solo = Solo(6)
    solo.tell(solo.record(2, 5, state=MemberState.LEFT).wire, solo.dead(3, by=1), solo.record(SUBJECT, 7).wire)
    unchanged(solo, solo.suspect(2, by=1, incarnation=5), solo.dead(2, by=1, incarnation=9))
    unchanged(solo, solo.suspect(3, by=1))
    unchanged(solo, solo.suspect(SUBJECT, by=1, incarnation=6), solo.dead(SUBJECT, by=1, incarnation=6))
    assert solo.peer(2) in solo.core.departed
    assert solo.peer(SUBJECT) in solo.core.live


def test_a_leaving_member_neither_refutes_nor_suspects() -> None:
    solo = Solo(6, leave_s=5.0)
    solo.silent = {SUBJECT}
    solo.give(Leave())
    before = solo.core.record
    solo.tell(solo.suspect(0, by=1, incarnation=before.incarnation), solo.record(0, 99, generation=99).wire)
    assert solo.core.record is before
    solo.run(4.9)
    assert not solo.core.suspicions


@pytest.mark.parametrize(("incarnation", "suspected"), [(6, False), (7, True)])
def test_a_suspicion_of_an_older_incarnation_is_refused(incarnation: int, suspected: bool) -> None:
    solo = Solo(6)
    solo.tell(solo.record(SUBJECT, 7).wire)
    solo.tell(solo.suspect(SUBJECT, by=1, incarnation=incarnation))
    assert (solo.peer(SUBJECT) in solo.core.suspicions) is suspected
    assert solo.core.refused == ({} if suspected else {"stale": 1})


@pytest.mark.parametrize(("incarnation", "removed"), [(6, False), (7, True)])
def test_a_death_of_an_older_incarnation_is_refused(incarnation: int, removed: bool) -> None:
    solo = Solo(6)
    solo.tell(solo.record(SUBJECT, 7).wire)
    solo.tell(solo.dead(SUBJECT, by=1, incarnation=incarnation))
    assert (solo.peer(SUBJECT) in solo.core.departed) is removed
    assert solo.core.refused == ({} if removed else {"stale": 1})


@pytest.mark.parametrize("state", list(FailureState))
def test_a_statement_that_overtakes_the_record_of_its_subject_waits_for_it(state: FailureState) -> None:
    solo = Solo(6)
    unchanged(solo, solo.failure(SUBJECT, by=1, incarnation=8, state=state))
    solo.tell(solo.record(SUBJECT, 7).wire)
    assert solo.core.live.count(solo.peer(SUBJECT)) == 1
    assert not solo.core.suspicions
    solo.tell(solo.record(SUBJECT, 8).wire)
    assert solo.peer(SUBJECT) in (solo.core.departed if state is FailureState.DEAD else solo.core.suspicions)


def test_a_statement_that_a_later_record_outdates_has_no_effect() -> None:
    solo = Solo(6)
    solo.tell(solo.dead(SUBJECT, by=1, incarnation=8), solo.record(SUBJECT, 9).wire)
    assert solo.peer(SUBJECT) in solo.core.live
    assert solo.core.refused == {"stale": 1}


def test_statements_that_wait_for_a_record_are_bounded() -> None:
    held = UnprovenStatements()
    subjects = [f"{number:064x}" for number in range(MAX_UNPROVEN + 1)]
    for subject in subjects:
        for incarnation in (8, 9):
            held.add(FailureStatement(subject, incarnation, FailureState.DEAD, Evidence.SILENT, subjects[0], b""))
    assert len(held) == MAX_UNPROVEN
    assert held.take(subjects[0], 9) == [], "the oldest one was forgotten"
    assert held.take(subjects[1], 8) == [], "only the last statement of a reporter about a subject is kept"
    assert [one.incarnation for one in held.take(subjects[1], 9)] == [9]
    assert held.take(subjects[1], 9) == []


# --- who looks ------------------------------------------------------------------------------------------------------


def test_in_a_small_mesh_each_member_probes_a_suspect_once() -> None:
    solo = Solo(6, probe_interval_s=1000.0)
    solo.tell(solo.suspect(SUBJECT, by=1))
    solo.run(0.2)
    solo.tell(solo.suspect(SUBJECT, by=2), solo.suspect(SUBJECT, by=1))
    solo.run(0.2)
    assert len(solo.sent(Ping, SUBJECT)) == 1


def test_in_a_large_mesh_about_twelve_members_probe_a_suspect() -> None:
    """94 suspects, twenty times each, with probability 12 / 96: 235 probes, plus or minus 45."""
    solo = Solo(95, probe_interval_s=1e6, push_pull_s=1e6)
    probes = 0
    for incarnation in range(1, 21):
        for subject in range(2, 96):
            effects = solo.tell(solo.suspect(subject, by=1, incarnation=incarnation))
            pings = [one for one in messages(effects) if isinstance(one, Ping) and one.seq]
            probes += len(pings)
            for ping in pings:
                solo.says(subject, Ack(ping.seq, solo.core.view_hash))
        solo.tell(*(solo.record(subject, incarnation + 1).wire for subject in range(2, 96)))
        assert not solo.core.suspicions
    assert 190 <= probes <= 280


# --- how far it spreads ---------------------------------------------------------------------------------------------


def test_the_first_suspicion_is_sent_until_received_four_times_and_confirmations_twice() -> None:
    """Half and a quarter of the 8 times of other broadcasts."""
    solo = Solo(6, probe_interval_s=1000.0)
    first, second = solo.suspect(SUBJECT, by=1), solo.suspect(SUBJECT, by=2)
    solo.tell(first, second)
    for _ in range(3):
        solo.tell(first)
    solo.tell(second)
    assert set(piggybacked(solo)) == {first, second}
    solo.tell(second)
    assert piggybacked(solo) == (first,)
    solo.tell(first)
    assert piggybacked(solo) == ()


@pytest.mark.parametrize(("evidence", "passed_on"), [(Evidence.SILENT, 4), (REFUSED, 8)])
def test_confirmations_that_do_not_count_are_not_passed_on(evidence: Evidence, passed_on: int) -> None:
    """The first and three confirmations; twice as many of refused connections, which count only if all were refused."""
    solo = Solo(14, probe_interval_s=1000.0)
    reporters = [1, 2, 3, 5, 7, 8, 9, 10, 11, 12]
    wires = [solo.suspect(SUBJECT, by, evidence=evidence) for by in reporters]
    for wire in wires:
        solo.tell(wire)
    assert {*piggybacked(solo), *piggybacked(solo)} == set(wires[:passed_on]), (
        "two answers, because they do not all fit into one"
    )
    known = solo.core.suspicions[solo.peer(SUBJECT)].reporters
    assert len(known) == (4 if evidence is Evidence.SILENT else 10)


def test_its_own_suspicion_counts_even_after_four_others() -> None:
    solo = Solo(8)
    solo.silent = {SUBJECT}
    for by in (1, 2, 3, 5):
        solo.tell(solo.suspect(SUBJECT, by))
    solo.run(1.1)
    suspicion = solo.core.suspicions[solo.peer(SUBJECT)]
    assert suspicion.confirmed_locally
    assert solo.core.record.peer_id in suspicion.reporters


def test_a_death_statement_received_eight_times_is_not_sent_again() -> None:
    solo = Solo(6)
    death = solo.dead(SUBJECT, by=1)
    for _ in range(1 + LAN.min_transmits - 1):
        solo.tell(death)
    assert piggybacked(solo) == (death,)
    solo.tell(death)
    assert piggybacked(solo) == ()


def test_suspect_and_dead_members_get_only_the_statement_to_refute() -> None:
    solo = Solo(6, probe_interval_s=1000.0)
    suspicion, death, record = solo.suspect(SUBJECT, by=1), solo.dead(3, by=1), solo.record(2, 9).wire
    solo.tell(suspicion, death, record)
    for number, about in ((SUBJECT, suspicion), (3, death)):
        answers = [one for one in messages(solo.says(number, Ping(1, 0))) if isinstance(one, Ack)]
        assert [one.updates for one in answers] == [(about,)]
    assert set(piggybacked(solo)) == {suspicion, death, record}


def test_a_failure_statement_must_be_signed_by_its_reporter() -> None:
    """A wrong reporter, another run, a changed byte and an oversized statement are refused."""
    solo = Solo(6)
    victim, signer = solo.peer(SUBJECT), solo._mesh.signer(2)
    as_another = signer.sign_failure(victim, 1, FailureState.DEAD, Evidence.SILENT, solo.peer(3)).wire
    other_run = StatementSigner("another", signer._crypto, signer.credential)
    of_another_run = other_run.sign_failure(victim, 1, FailureState.DEAD, Evidence.SILENT, solo.peer(2)).wire
    changed = bytearray(solo.dead(SUBJECT, by=2))
    changed[-1] ^= 1
    unchanged(solo, as_another, of_another_run, bytes(changed), bytes(4097))
    assert solo.core.refused == {"bad-signature": 3, "oversized": 1}


def test_statements_about_other_incarnations_of_the_member_itself_are_counted() -> None:
    solo = Solo(6)
    solo.tell(solo.suspect(0, by=1, incarnation=1))
    solo.tell(solo.suspect(0, by=2, incarnation=1), solo.suspect(0, by=2, incarnation=9))
    assert solo.core.refused == {"stale": 1, "unproven": 1}
