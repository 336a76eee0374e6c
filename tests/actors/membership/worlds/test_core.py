"""Scenarios with a few membership cores; the test delivers every message."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.membership.state.events import Hint, Leave, LinkBroken, Received, Tick, Unreachable, Update
from actors.membership.state.messages import Ack, Gossip, Nack, Ping, PingRequest
from actors.membership.state.statements import Evidence, FailureState, MemberState
from actors.membership.view import state_of
from tests.actors.membership.support.helpers import LAN, SmallMesh


def test_a_silent_member_is_declared_dead_within_the_documented_time() -> None:
    mesh = SmallMesh(5)
    mesh.run(2)
    mesh.silent.add(4)
    bound = 5 * LAN.probe_interval_s + LAN.probe_timeout_s + LAN.suspicion_s + 1
    mesh.run(bound)
    for number in range(4):
        assert mesh.changed(number, "dead") == ["n4"]
        assert state_of(mesh.cores[number], mesh.cores[4].record) == "dead"
    assert len({core.view_hash for core in mesh.cores[:4]}) == 1


def test_no_member_is_suspected_while_all_answer() -> None:
    mesh = SmallMesh(5)
    mesh.run(60)
    assert not mesh.changes
    assert all(core.health == 0 for core in mesh.cores)


def test_a_silent_member_returns_with_a_higher_incarnation() -> None:
    mesh = SmallMesh(4)
    mesh.silent.add(3)
    mesh.run(20)
    died_at = mesh.cores[0].departed[mesh.peer(3)].incarnation
    mesh.silent.clear()
    mesh.run(20)
    assert mesh.changed(0, "back") == ["n3"]
    assert mesh.cores[3].record.incarnation > died_at
    assert len({core.view_hash for core in mesh.cores}) == 1


def test_a_broken_link_causes_a_probe_but_no_suspicion_if_the_member_answers() -> None:
    mesh = SmallMesh(4)
    sent = mesh.give(0, LinkBroken(mesh.peer(1)))
    assert [type(message) for message in sent] == [Ping]
    mesh.run(10)
    assert not mesh.changes


def test_a_hint_is_reported_and_causes_a_probe() -> None:
    mesh = SmallMesh(4)
    assert any(isinstance(message, Ping) for message in mesh.give(0, Hint(mesh.peer(1), "step 7 waited 9 s for it")))
    assert [event.kind for number, event in mesh.events if number == 0] == ["hint"]
    mesh.run(10)
    assert not mesh.changes


def test_a_member_that_only_one_other_cannot_reach_is_not_declared_dead() -> None:
    """One member's connections are refused (a wrong address); all others reach the subject."""
    mesh = SmallMesh(5)
    subject = mesh.peer(4)
    for _ in range(20):
        mesh.give(0, LinkBroken(subject))
        mesh.give(0, Unreachable(subject, refused=True))
        mesh.run(0.5)
    assert mesh.changed(0, "dead") == []
    assert all(mesh.changed(number, "dead") == [] for number in range(5))


def test_a_member_whose_own_probe_succeeds_never_declares_a_death() -> None:
    """Four others suspect the subject, but it answers this member's probes."""
    mesh = SmallMesh(6)
    subject = mesh.peer(5)
    for reporter in (1, 2, 3, 4):
        suspicion = mesh.signer(reporter).sign_failure(
            subject, 1, FailureState.SUSPECT, Evidence.SILENT, mesh.peer(reporter)
        )
        mesh.give(0, Received(mesh.peer(reporter), Gossip((suspicion.wire,))))
    assert state_of(mesh.cores[0], mesh.cores[5].record) == "suspect"
    mesh.run(30)
    assert mesh.changed(0, "dead") == []
    assert "refuted" in {what for number, what, _ in mesh.changes if number == 0}


def _pause_everywhere() -> SmallMesh:
    """Pause during probes. After each pause the timers fire before the waiting answers are read."""
    mesh = SmallMesh(4)
    for number in range(40):
        mesh.run(2.0)
        while not any(sender == 0 and isinstance(message, Ping) for sender, _, message in mesh._outbox):
            mesh.run(0.01)
        mesh.run(0.01 * (number % 3))
        mesh.unread[0] = []
        mesh.run((0.6, 1.2, 2.5, 4.0)[number % 4])
        unread = mesh.unread.pop(0)
        mesh.give(0, Tick())
        mesh.give(0, Tick())
        assert not mesh.cores[0].suspicions, f"pause {number}"
        for event in unread:
            mesh.give(0, event)
    return mesh


def test_a_paused_member_suspects_no_other_member() -> None:
    mesh = _pause_everywhere()
    assert not [what for number, what, peer in mesh.changes if number == 0 and what in ("suspect", "dead")]
    assert all(mesh.changed(number, "dead") == [] for number in range(4))


def test_without_the_stall_extension_a_paused_member_suspects_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shows that the test above can fail."""
    from actors.membership.membership import Membership

    monkeypatch.setattr(Membership, "_on_stall", lambda self, seconds: None)
    with pytest.raises(AssertionError, match="pause"):
        _pause_everywhere()


def test_a_member_that_leaves_is_not_declared_dead() -> None:
    mesh = SmallMesh(5)
    mesh.give(4, Leave())
    mesh.run(LAN.leave_s + 1)
    assert mesh.cores[4].left
    for number in range(4):
        assert mesh.changed(number, "left") == ["n4"]
        assert mesh.changed(number, "dead") == []
        assert state_of(mesh.cores[number], mesh.cores[4].record) == "left"
    mesh.run(30)
    assert all(mesh.changed(number, "dead") == [] for number in range(4))


def test_an_update_reaches_all_members_and_keeps_the_generation() -> None:
    mesh = SmallMesh(8)
    generation = mesh.cores[0].record.generation
    mesh.give(0, Update({"throughput": 12.5, "state": MemberState.DRAINING}))
    mesh.run(2)
    for core in mesh.cores[1:]:
        record = core.records[mesh.peer(0)]
        assert (record.throughput, record.state, record.generation) == (12.5, MemberState.DRAINING, generation)
        assert state_of(core, record) == "draining"
    assert len({core.view_hash for core in mesh.cores}) == 1


def test_push_pull_repairs_lost_gossip() -> None:
    """No gossip message arrives. Probes show the difference, and push-pull removes it."""
    mesh = SmallMesh(4, replace(LAN, push_pull_s=1e6))
    mesh.give(0, Update({"throughput": 3.0}))
    mesh.run(10, delivers=lambda message: not getattr(message, "updates", ()) or type(message).__name__ != "Gossip")
    assert len({core.view_hash for core in mesh.cores}) == 1


def test_dead_members_are_forgotten_eventually() -> None:
    mesh = SmallMesh(3, replace(LAN, forget_s=30.0))
    mesh.silent.add(2)
    mesh.run(130)
    assert mesh.changed(0, "dead") == ["n2"]
    assert mesh.peer(2) not in mesh.cores[0].records
    assert mesh.peer(2) not in mesh.cores[1].departed


def test_a_helper_passes_on_the_ack_or_sends_a_nack() -> None:
    mesh = SmallMesh(3)
    request = PingRequest(77, mesh.peer(2))
    (ping,) = mesh.give(1, Received(mesh.peer(0), request))
    assert isinstance(ping, Ping)
    (answer,) = mesh.give(1, Received(mesh.peer(2), Ack(ping.seq, 0)))
    assert answer == Ack(77, mesh.cores[1].view_hash)
    (ping,) = mesh.give(1, Received(mesh.peer(0), request))
    sent = mesh.give(1, Unreachable(mesh.peer(2), refused=True))
    assert Nack(77, refused=True) in sent


def test_the_core_exceeds_the_incarnation_of_a_duplicate_identity() -> None:
    """Two processes have the same key. Others see one member whose incarnation rises slowly."""
    mesh = SmallMesh(3)
    duplicate = mesh.signer(0).sign_record(replace(mesh.members[0], throughput=9.0), 500, 500)
    mesh.give(0, Received(mesh.peer(1), Gossip((duplicate.wire,))))
    assert mesh.cores[0].record.incarnation == 501
    assert "incarnation" in [event.kind for number, event in mesh.events if number == 0]
    again = mesh.signer(0).sign_record(replace(mesh.members[0], throughput=8.0), 600, 600)
    mesh.give(0, Received(mesh.peer(1), Gossip((again.wire,))))
    assert mesh.cores[0].record.incarnation == 501, "at most once a second"


def test_invalid_statements_change_nothing() -> None:
    mesh = SmallMesh(4)
    core, victim = mesh.cores[0], mesh.peer(1)
    good = mesh.signer(1).sign_record(mesh.members[1], 1, 9)
    other_run = type(mesh.signer(1))("another-run", mesh.signer(1)._crypto, mesh.signer(1).credential)
    flipped = bytearray(good.wire)
    flipped[40] ^= 1
    forged = mesh.signer(2).sign_failure(victim, 1, FailureState.DEAD, Evidence.SILENT, mesh.peer(3))
    stale = mesh.signer(1).sign_record(mesh.members[1], 1, 0)
    wires = [bytes(flipped), good.wire[:-1], other_run.sign_record(mesh.members[1], 1, 9).wire]
    wires += [forged.wire, stale.wire, b"", b"\xc1", b"\x93" + b"\xff" * 100, bytes(5000)]
    before = (core.view_hash, dict(core.records), dict(core.departed), dict(core.suspicions))
    mesh.give(0, Received(mesh.peer(2), Gossip(tuple(wires))))
    assert (core.view_hash, dict(core.records), dict(core.departed), dict(core.suspicions)) == before
    assert not mesh.changes
    assert core.refused["bad-signature"] >= 3
    assert core.refused["malformed"] >= 3
    assert core.refused["oversized"] == 1
    mesh.give(0, Received(mesh.peer(2), Gossip((good.wire,))))
    assert core.records[victim].incarnation == 9


def test_a_partition_and_its_end_are_reported_when_half_of_the_mesh_is_silent() -> None:
    mesh = SmallMesh(8)
    mesh.silent |= {4, 5, 6, 7}
    mesh.run(25)
    kinds = [event.kind for number, event in mesh.events if number == 0]
    assert "partition" in kinds
    assert len(mesh.cores[0].partitioned) == 4
    mesh.silent.clear()
    mesh.run(30)
    assert "healed" in [event.kind for number, event in mesh.events if number == 0]
    assert len({core.view_hash for core in mesh.cores}) == 1
    assert not mesh.cores[0].partitioned


def test_old_death_statements_do_not_stop_the_refutation_from_spreading() -> None:
    """Copies of the refuted statement do not count as copies of the refutation."""
    mesh = SmallMesh(6)
    subject = mesh.peer(5)
    refutation = mesh.signer(5).sign_record(mesh.members[5], 1, 9)
    death = mesh.signer(2).sign_failure(subject, 1, FailureState.DEAD, Evidence.SILENT, mesh.peer(2))
    mesh.give(0, Received(mesh.peer(1), Gossip((refutation.wire,))))
    for _ in range(3 * LAN.min_transmits):
        mesh.give(0, Received(mesh.peer(2), Gossip((death.wire,))))
    (answer,) = mesh.give(0, Received(mesh.peer(3), Ping(1, 0)))
    assert isinstance(answer, Ack)
    assert refutation.wire in answer.updates


def test_a_record_received_often_enough_is_not_sent_again() -> None:
    mesh = SmallMesh(6)
    record = mesh.signer(5).sign_record(mesh.members[5], 1, 9)
    for _ in range(1 + LAN.min_transmits):
        mesh.give(0, Received(mesh.peer(1), Gossip((record.wire,))))
    (answer,) = mesh.give(0, Received(mesh.peer(3), Ping(1, 0)))
    assert isinstance(answer, Ack)
    assert record.wire not in answer.updates
