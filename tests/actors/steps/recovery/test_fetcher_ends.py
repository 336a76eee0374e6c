"""What is dropped and what stays if a provider is lost or damaged, or if nothing is missing any more."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.consensus.paxos import PaxosInstance
from actors.steps.recovery.transfer_messages import ChunkRequest, StateMismatch, StateRequest
from actors.steps.shared.effects import ApplyUpdate, StoreChunk
from actors.steps.shared.events import StateLoaded, StateNotLoaded
from tests.actors.steps.recovery.giving import (
    STATE,
    asked,
    average_offer,
    behind,
    chunk_of,
    give,
    send,
    state_offer,
    update,
)
from tests.actors.steps.support.parts import STEP, clear, mail, notes, vector, wanted


def test_a_replica_that_holds_the_step_drops_its_transfers() -> None:
    one, made = behind()
    made.seek()
    made.offer("s0b", state_offer())
    made.parameters_ready()
    clear(one)
    send(made, "s0b", *chunk_of(state_offer(), STATE, 0))
    assert one.ignored.total() == 1
    give(made, "s0b", state_offer(), STATE)
    assert notes(one) == ["fetched"]


@pytest.mark.parametrize(
    ("peer", "message", "inside", "given_up"),
    [
        ("s1a", StateMismatch(STEP, "parameters"), True, True),  # the leader
        ("s0b", StateMismatch(STEP, "parameters"), True, False),
        ("s0b", StateMismatch(STEP, "parameters"), False, True),  # a replica, to one without a vote
        ("s1a", StateMismatch(STEP - 1, "parameters"), True, False),
        ("s1a", StateMismatch(STEP, "others"), True, False),
    ],
)
def test_wrong_parameters_are_dropped_if_the_sender_can_know(
    peer: str, message: StateMismatch, inside: bool, given_up: bool
) -> None:
    one, made = behind(held=STEP)
    if not inside:
        one.paxos = PaxosInstance("s0a", 2, one.decision)  # of another generation
    assert made.state_mismatch(peer, message) is given_up
    assert (one.held.commit, notes(one)) == ((-1, ["damaged"]) if given_up else (STEP, []))
    assert len(mail(one, StateRequest)) == (2 if given_up else 0)


def test_a_mismatch_is_ignored_while_something_is_loaded() -> None:
    one, made = behind(held=1)
    made.seek()
    give(made, "s0b", average_offer(2), update(2).average)
    assert not made.state_mismatch("s1a", StateMismatch(1, "parameters"))
    assert one.held.commit == 1


def test_lost_shards_load_nothing() -> None:
    one, made = behind(held=1)
    made.seek()
    give(made, "s0b", average_offer(2), update(2).average)
    one.held.built = False
    made.shards_lost()
    assert not one.held.loading
    clear(one)
    made.seek()
    assert mail(one, StateRequest) == []
    one.held.built = True
    made.seek()
    assert not one.held.loading and [to for to, _ in mail(one, StateRequest)] == ["s0b", "s0c"]


def test_different_offers_for_one_commit_are_not_mixed() -> None:
    one, made = behind()
    made.seek()
    clear(one)
    made.offer("s0b", state_offer())
    made.offer("s0c", replace(state_offer(), proof="other"))
    assert notes(one) == ["damaged"]
    clear(one)
    one.peers.reachable.discard("s0b")
    made.peer_lost("s0b")
    assert asked(one) == []
    assert mail(one, StateRequest) == [("s0c", StateRequest(-1, -1))], (
        "no one gives what was begun: everything is asked for once more"
    )


def test_a_lost_provider_of_one_average_leaves_the_others() -> None:
    one, made = behind(held=1)
    made.seek()
    made.offer("s0b", average_offer(2))
    made.offer("s0c", average_offer(3))
    clear(one)
    one.peers.reachable.discard("s0c")
    made.peer_lost("s0c")
    assert mail(one, StateRequest) == []


def test_a_damaged_chunk_of_one_vector_leaves_the_other_vectors() -> None:
    one, made = behind()
    made.seek()
    made.offer("s0b", average_offer(4))
    made.offer("s0c", state_offer())
    clear(one)
    send(made, "s0b", chunk_of(average_offer(4), update(4).average, 0)[0], (vector(9, 9),))
    assert notes(one) == ["damaged"] and mail(one, StateRequest) == []


def test_a_state_drops_the_averages_before_it_and_keeps_those_after() -> None:
    one, made = behind()
    made.seek()
    for commit in (1, 2, 3):
        made.offer("s0b", average_offer(commit))
    made.offer("s0c", state_offer(2))
    for commit, ignored in ((1, 1), (2, 2), (3, 2)):
        send(made, "s0b", *chunk_of(average_offer(commit), update(commit).average, 0))
        assert one.ignored.total() == ignored


def test_while_a_state_is_loaded_nothing_else_is_requested() -> None:
    one, made = behind()
    made.seek()
    give(made, "s0b", state_offer(2), STATE)
    clear(one)
    made.offer("s0c", state_offer())
    made.overdue("catchup", "late")
    assert mail(one, StateRequest, ChunkRequest) == []
    made.loaded(StateLoaded(2, "hash"))
    made.seek()
    assert mail(one, StateRequest) == [("s0b", StateRequest(2, -1)), ("s0c", StateRequest(2, -1))]


def test_the_first_step_needs_commit_0() -> None:
    one, made = behind(decided={"step": 0})
    made.seek()
    assert len(mail(one, StateRequest)) == 2
    later, other = behind(held=0, decided={"step": 1})
    other.seek()
    give(other, "s0b", average_offer(1), update(1).average)
    assert [effect.step for effect in wanted(later, ApplyUpdate)] == [0]


def test_all_providers_of_damaged_data_are_dropped() -> None:
    one, made = behind(4, held=2, decided={"averages": {0: "another"}})
    made.seek()
    made.offer("s0c", average_offer(STEP))
    send(made, "s0c", chunk_of(average_offer(STEP), update(STEP).average, 0)[0], (vector(9, 9),))
    clear(one)
    give(made, "s0b", average_offer(STEP), update(STEP).average)
    assert mail(one, StateRequest) == [("s0d", StateRequest(2, -1))]


def test_averages_that_arrive_after_catching_up_are_ignored() -> None:
    one, made = behind(held=1)
    made.seek()
    made.offer("s0b", average_offer(2))
    made.parameters_ready()
    send(made, "s0b", *chunk_of(average_offer(2), update(2).average, 0))
    assert one.ignored.total() == 1


def test_the_user_hears_once_that_steps_come_faster_than_they_are_fetched() -> None:
    one, made = behind()
    made.seek()
    for _ in range(2):
        made.offer("s0b", state_offer())
        send(made, "s0b", *chunk_of(state_offer(), STATE, 0))
        for commit in range(5, 22):
            made.offer("s0b", average_offer(commit))
    assert notes(one) == ["outrun"]


def test_a_state_that_the_disk_has_lost_is_reported_and_fetched_again() -> None:
    one, made = behind()
    made.seek()
    give(made, "s0b", state_offer(), STATE)
    assert one.held.loading and one.timeouts.is_running(("load",))
    clear(one)
    made.not_loaded(StateNotLoaded(STEP, "it is gone"))
    assert not one.held.loading and not one.timeouts.is_running(("load",))
    assert notes(one) == ["damaged"] and mail(one, StateRequest)


def test_a_chunk_of_another_length_is_damaged_and_is_not_stored() -> None:
    one, made = behind()
    made.seek()
    made.offer("s0b", state_offer())
    clear(one)
    send(made, "s0b", chunk_of(state_offer(), STATE, 0)[0], (vector(1, 2, 3),))
    assert notes(one) == ["damaged"] and not wanted(one, StoreChunk)
