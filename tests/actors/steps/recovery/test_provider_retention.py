"""What a provider keeps, and how long: eight receivers, eight averages, a state while it is requested."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.recovery import provider as provider_module
from actors.steps.recovery.provider import StateProvider
from actors.steps.recovery.transfer_messages import (
    ChunkRequest,
    ChunkUnavailable,
    StateChunk,
    StateRequest,
    TransferKind,
)
from actors.steps.shared.effects import ExportState
from actors.steps.shared.step_state import StepContext
from tests.actors.steps.recovery.giving import commit, exported, following, offers, provider, update
from tests.actors.steps.support.parts import STEP, clear, mail, wanted


def fetchable(one: StepContext, made: StateProvider, part: TransferKind, number: int) -> bool:
    """Whether a replica that may have it can still fetch it."""
    clear(one)
    made.on_chunk_request("s0b", ChunkRequest(part, number, 0))
    assert len(mail(one, StateChunk, ChunkUnavailable)) == 1
    return bool(mail(one, StateChunk))


def test_eight_peers_can_fetch_at_once() -> None:
    one, made = provider(8)
    one.paxos.decision.assignments.update({f"new{number}": (0,) for number in range(3)})
    one.peers.reachable |= {"new0", "new1"}
    following(one, made, *[f"s0{letter}" for letter in "bcdefgh"])
    made.on_request("new0", StateRequest(-1, 0))
    made.on_request("new1", StateRequest(-1, 0))
    assert offers(one) == [("new0", TransferKind.STATE, STEP)]
    assert one.ignored["too many requests for the state"] == 1
    made.on_request("s0b", StateRequest(-1, 0))
    assert offers(one)[1:] == [("s0b", TransferKind.STATE, STEP)], "it is among the eight"
    made.drop({"s0c"})
    made.on_request("new1", StateRequest(-1, 0))
    assert offers(one)[2:] == [("new1", TransferKind.STATE, STEP)]


def test_waiting_requests_count_among_the_eight() -> None:
    one, made = provider(8)
    one.paxos.decision.assignments.update({f"new{number}": (0,) for number in range(3)})
    one.peers.reachable |= {"new0", "new1"}
    for peer in (*[f"s0{letter}" for letter in "bcdefgh"], "new0", "new1"):
        made.on_request(peer, StateRequest(-1, 0))
    assert one.ignored["too many requests for the state"] == 1
    made.exported(exported())
    assert len(offers(one)) == 8


def test_eight_averages_are_kept_and_slower_replicas_get_a_newer_state() -> None:
    one, made = provider()
    following(one, made, "s0b")
    for number in range(STEP + 1, STEP + 9):
        commit(one, made, number)
    clear(one)
    made.on_request("s0c", StateRequest(-1, 0))
    assert [number for _, part, number in offers(one) if part is TransferKind.AVERAGE] == list(
        range(STEP + 1, STEP + 9)
    )
    commit(one, made, STEP + 9)
    assert not fetchable(one, made, TransferKind.AVERAGE, STEP + 1)
    assert fetchable(one, made, TransferKind.AVERAGE, STEP + 2)
    clear(one)
    made.on_request("s0d", StateRequest(-1, 0))
    assert offers(one) == [] and wanted(one, ExportState) == [ExportState(STEP + 9)]


def test_fewer_averages_are_kept_if_they_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    """An average has 12 bytes here."""
    for most, kept in ((60, 5), (59, 4), (1, 2)):
        monkeypatch.setattr(provider_module, "MAX_AVERAGE_BYTES", most)
        one, made = provider()
        following(one, made, "s0b")
        for number in range(STEP + 1, STEP + 9):
            commit(one, made, number)
        found = [number for number in range(STEP + 9) if fetchable(one, made, TransferKind.AVERAGE, number)]
        assert found == list(range(STEP + 9 - kept, STEP + 9))


def test_averages_without_a_receiver_are_not_kept() -> None:
    one, made = provider()
    following(one, made, "s0b")
    commit(one, made, 4)
    made.drop({"s0b"})
    commit(one, made, 5)
    assert not fetchable(one, made, TransferKind.STATE, STEP)
    assert not fetchable(one, made, TransferKind.AVERAGE, 4) and not fetchable(one, made, TransferKind.AVERAGE, 5)
    assert one.timeouts.next_deadline() is None


def test_an_exported_state_is_kept_for_replicas_that_begin_to_fetch() -> None:
    one, made = provider()
    following(one, made, "s0b")
    one.peers.reachable.discard("s0c")
    made.on_request("s0c", StateRequest(-1, 0))
    made.drop({"s0b"})
    commit(one, made, 4)
    assert fetchable(one, made, TransferKind.STATE, STEP)


def test_a_replica_that_missed_an_average_gets_no_offer_until_it_asks() -> None:
    """Its link was down while a commit was applied: the next average alone does not help it."""
    one, made = provider()
    following(one, made, "s0b", "s0c")
    commit(one, made, 4)
    one.held.commit = 6
    made.applied(update(6))
    assert [number for _, _, number in offers(one)] == [4, 4]
    assert not fetchable(one, made, TransferKind.STATE, STEP), "no one follows"


def test_averages_are_kept_without_gaps() -> None:
    one, made = provider()
    following(one, made, "s0b")
    commit(one, made, 4)
    one.peers.reachable.discard("s0c")
    made.on_request("s0c", StateRequest(5, -1))
    one.held.commit = 6
    made.applied(update(6))
    assert fetchable(one, made, TransferKind.AVERAGE, 6) and not fetchable(one, made, TransferKind.AVERAGE, 4)


def test_an_unused_state_is_dropped_after_six_shortest_timeouts() -> None:
    one, made = provider()
    following(one, made, "s0b")
    assert one.timeouts.next_deadline() == 12.0
    one.now = 5.0
    assert fetchable(one, made, TransferKind.STATE, STEP)
    assert one.timeouts.next_deadline() == 17.0
    made.on_chunk_request("s0b", ChunkRequest(TransferKind.STATE, STEP, 99))
    one.now = 17.0
    assert [key for key, _ in one.timeouts.expired(17.0)] == [("snapshot",)]
    made.overdue("snapshot", "late")
    assert not fetchable(one, made, TransferKind.STATE, STEP)
    clear(one)
    commit(one, made, 4)
    assert offers(one) == [], "those who followed have what they need, or are gone"


def test_an_export_counts_as_use() -> None:
    one, made = provider()
    made.on_request("s0b", StateRequest(-1, 0))
    one.now = 7.0
    made.exported(exported())
    assert one.timeouts.next_deadline() == 19.0


def test_a_replica_that_needs_nothing_gets_nothing() -> None:
    one, made = provider()
    following(one, made, "s0b")
    one.peers.reachable.discard("s0c")
    made.on_request("s0c", StateRequest(-1, 0))
    made.drop({"s0b", "s0c", "stranger"})
    one.peers.reachable.add("s0c")
    made.serve()
    commit(one, made, 4)
    assert offers(one) == []


def test_a_provider_without_shards_provides_nothing_and_begins_again() -> None:
    one, made = provider()
    made.on_request("s0b", StateRequest(-1, 0))
    made.shards_lost()
    made.on_request("s0c", StateRequest(-1, 0))
    assert wanted(one, ExportState) == [ExportState(STEP)] * 2
    made.exported(exported())
    assert offers(one) == [("s0c", TransferKind.STATE, STEP)], "who asked before asks others"
    made.shards_lost()
    assert not fetchable(one, made, TransferKind.STATE, STEP)
    assert one.timeouts.next_deadline() is None
    commit(one, made, 4)
    assert offers(one) == [], "no one follows any more"
    made.shards_lost()
    made.on_request("s0b", StateRequest(STEP - 1, -1))
    assert offers(one) == []


def test_an_average_of_a_commit_that_is_not_held_is_not_offered() -> None:
    one, made = provider()
    made.applied(update(STEP))
    one.held.commit = STEP + 1
    one.paxos.decision = replace(one.decision, step=STEP + 1, slot=one.decision.slot + 1)
    made.on_request("s0b", StateRequest(STEP - 1, -1))
    assert offers(one) == []
    assert wanted(one, ExportState) == [ExportState(STEP + 1)]
    assert not fetchable(one, made, TransferKind.AVERAGE, STEP)
