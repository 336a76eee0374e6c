"""Requesting missing parameters: from whom, how often, and which offers are taken."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from actors.steps.recovery.fetcher import StateFetcher
from actors.steps.recovery.transfer_messages import ChunkUnavailable, StateOffer, StateRequest, TransferKind
from actors.steps.shared.step_state import PendingUpdate, StepContext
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
from tests.actors.steps.support.parts import STEP, clear, mail, vector

STATE_PART, AVERAGE = TransferKind.STATE, TransferKind.AVERAGE


def wants(one: StepContext) -> list[tuple[str, StateRequest]]:
    return mail(one, StateRequest)


def seeking(**changes: Any) -> tuple[StepContext, StateFetcher]:
    one, made = behind(**changes)
    made.seek()
    clear(one)
    return one, made


def test_all_other_reachable_replicas_of_the_stage_are_asked_once() -> None:
    one, made = behind(4)
    one.peers.reachable.discard("s0d")
    made.seek()
    assert wants(one) == [("s0b", StateRequest(-1, -1)), ("s0c", StateRequest(-1, -1))]
    made.seek()
    assert len(wants(one)) == 2


def test_a_request_names_the_held_commit() -> None:
    one, made = behind(2, held=1)
    made.seek()
    assert wants(one) == [("s0b", StateRequest(1, -1))]


@pytest.mark.parametrize(
    "state",
    [{"commit": STEP}, {"restoring": True}, {"applying": PendingUpdate(STEP, vector(1), 1.0, (), 1)}],
    ids=["held", "restored", "applied"],
)
def test_nothing_is_fetched_that_is_here_or_on_its_way(state: dict[str, Any]) -> None:
    one, made = behind()
    for name, value in state.items():
        setattr(one.held, name, value)
    made.seek()
    made.offer("s0b", state_offer())
    assert wants(one) == [] and asked(one) == []
    assert one.ignored["an offer that is not needed, or does not fit"] == 1


def test_without_shards_or_a_known_step_nothing_is_fetched() -> None:
    one, _ = behind()
    one.held.built = False
    made = StateFetcher(one)
    made.seek()
    for offer in (average_offer(STEP), state_offer()):
        made.offer("s0b", replace(offer, chunks=(b"0" * 16,)))
    assert asked(one) == []
    unknown, other = behind(held=-1, decided={"step": -1})
    unknown.held.commit = -2
    other.seek()
    assert wants(one) == wants(unknown) == []


def test_without_replicas_the_request_is_tried_again_after_a_heartbeat() -> None:
    one, made = behind()
    one.peers.reachable -= {"s0b", "s0c"}
    made.seek()
    assert wants(one) == [] and one.timeouts.next_deadline() == 1.0
    one.peers.reachable.add("s0c")
    made.overdue("catchup", "late")
    assert wants(one) == [("s0c", StateRequest(-1, -1))]


def test_a_request_is_repeated_at_doubled_intervals_up_to_the_timeout() -> None:
    """Five heartbeats of half a second, ten, twenty, and then the timeout of 12 s, which is less than forty."""
    one, made = behind(heartbeat_s=0.5)
    made.seek()
    pauses = []
    for _ in range(5):
        deadline = one.timeouts.next_deadline()
        assert deadline is not None
        pauses.append(deadline - one.now)
        one.now = deadline
        assert [key for key, _ in one.timeouts.expired(one.now)] == [("catchup",)]
        made.overdue("catchup", "late")
    assert pauses == [2.5, 5.0, 10.0, 12.0, 12.0]
    assert len(wants(one)) == 2 * 6
    made.parameters_ready()
    assert one.timeouts.next_deadline() is None
    made.seek()
    assert one.timeouts.next_deadline() == one.now + 2.5, "the next time begins with five beats"


def test_a_state_is_fetched_from_all_providers() -> None:
    one, made = seeking()
    made.offer("s0b", state_offer())
    assert asked(one) == [("s0b", STATE_PART, STEP, number) for number in range(3)]
    clear(one)
    made.offer("s0c", state_offer())
    assert asked(one) == [], "all of it is asked for"
    send(made, "s0b", *chunk_of(state_offer(), STATE, 0))
    made.peer_lost("s0b")
    assert asked(one) == [("s0c", STATE_PART, STEP, 1), ("s0c", STATE_PART, STEP, 2)]
    assert wants(one) == []


@pytest.mark.parametrize(
    ("peer", "offer"),
    [
        ("s0b", state_offer(1)),  # this replica holds that
        ("s0b", state_offer(timeline=1)),
        ("s0b", replace(state_offer(), chunks=state_offer().chunks[:2])),
        ("s0b", replace(state_offer(), part=TransferKind.AVERAGE)),  # three chunks, where a gradient has two
        ("s0b", replace(average_offer(2), part=TransferKind.STATE)),
        ("s1a", state_offer()),  # of another stage
        ("s0a", state_offer()),
        ("stranger", state_offer()),
        ("s0c", state_offer()),  # cannot be reached
    ],
)
def test_an_offer_that_is_not_needed_or_does_not_fit_is_not_taken(peer: str, offer: StateOffer) -> None:
    one, made = seeking(held=1)
    one.peers.reachable.discard("s0c")
    made.offer(peer, offer)
    assert asked(one) == [] and one.ignored["an offer that is not needed, or does not fit"] == 1


def test_a_state_of_an_abandoned_timeline_is_not_taken() -> None:
    """The run returned from 17 to 2, so commit 3 of timeline 1 counts."""
    one, made = seeking(decided={"rollbacks": ((17, 2),)})
    made.offer("s0b", state_offer(timeline=0))
    assert asked(one) == []
    made.offer("s0b", state_offer(timeline=1))
    assert len(asked(one)) == 3


def test_a_newer_state_replaces_one_of_which_no_chunk_is_here() -> None:
    one, made = seeking()
    made.offer("s0b", state_offer(1))
    clear(one)
    made.offer("s0c", state_offer(2))
    assert asked(one) == [("s0c", STATE_PART, 2, number) for number in range(3)]
    assert wants(one) == [("s0b", StateRequest(-1, 2))], "it will hold that one in a moment"


def test_a_state_whose_chunks_arrive_is_fetched_to_the_end() -> None:
    one, made = seeking()
    made.offer("s0b", state_offer(1))
    send(made, "s0b", *chunk_of(state_offer(1), STATE, 0))
    clear(one)
    made.offer("s0c", state_offer(2))
    assert asked(one) == [] and wants(one) == []
    made.chunk_unavailable("s0b", ChunkUnavailable(TransferKind.STATE, 1))
    made.offer("s0c", state_offer(2))
    assert len(asked(one)) == 3, "no one gives the first one any more"


def test_a_state_without_providers_gives_way_to_a_newer_one() -> None:
    one, made = seeking()
    made.offer("s0b", state_offer(1))
    send(made, "s0b", *chunk_of(state_offer(1), STATE, 0))
    one.peers.reachable.discard("s0b")
    made.peer_lost("s0b")
    clear(one)
    made.offer("s0c", state_offer(2))
    assert asked(one) == [("s0c", STATE_PART, 2, number) for number in range(3)]


def test_a_provider_of_an_earlier_state_is_asked_for_the_one_being_fetched() -> None:
    one, made = seeking()
    made.offer("s0b", state_offer(2))
    clear(one)
    made.offer("s0c", state_offer(1))
    assert asked(one) == [] and wants(one) == [("s0c", StateRequest(-1, 2))]


def test_averages_up_to_the_fetched_state_are_dropped() -> None:
    one, made = seeking()
    made.offer("s0b", average_offer(2))
    made.offer("s0b", state_offer(2))
    clear(one)
    made.offer("s0c", average_offer(2))
    made.offer("s0c", average_offer(1))
    assert asked(one) == []
    made.offer("s0c", average_offer(3))
    assert asked(one) == [("s0c", AVERAGE, 3, 0), ("s0c", AVERAGE, 3, 1)]


@pytest.mark.parametrize("held", [0, 1])
def test_a_replica_that_can_fetch_the_next_average_needs_no_state(held: int) -> None:
    one, made = seeking(held=held)
    made.offer("s0b", average_offer(held + 1))
    clear(one)
    made.offer("s0c", state_offer(2))
    assert asked(one) == []
    made.peer_lost("s0b")
    made.offer("s0c", state_offer(2))
    assert len(asked(one)) == 3


def test_averages_are_fetched_before_the_state() -> None:
    one, made = seeking()
    made.offer("s0b", state_offer(1))
    for chunk in range(3):
        assert ("s0b", STATE_PART, 1, chunk) in asked(one)
    clear(one)
    made.offer("s0b", average_offer(3))
    made.offer("s0b", average_offer(2))
    assert asked(one) == [("s0b", AVERAGE, 3, 0)], "one more, as three are outstanding there"
    send(made, "s0b", *chunk_of(state_offer(1), STATE, 0))
    assert asked(one)[1:] == [("s0b", AVERAGE, 2, 0)], "the earlier one first"


def test_a_transfer_with_progress_has_its_full_time_again() -> None:
    one, made = behind()
    made.seek()
    made.offer("s0b", state_offer())
    one.now = 4.0
    send(made, "s0b", *chunk_of(state_offer(), STATE, 0))
    assert one.timeouts.next_deadline() == 9.0


def test_missing_chunks_are_requested_from_others() -> None:
    one, made = seeking()
    made.offer("s0b", state_offer())
    made.offer("s0c", state_offer())
    send(made, "s0b", *chunk_of(state_offer(), STATE, 1))
    clear(one)
    made.overdue("catchup", "late")
    assert asked(one) == [("s0c", STATE_PART, STEP, 0), ("s0c", STATE_PART, STEP, 2)]
    assert wants(one) == [("s0b", StateRequest(-1, -1)), ("s0c", StateRequest(-1, -1))]


@pytest.mark.parametrize("held", [-1, STEP - 2])
def test_averages_that_cannot_be_applied_do_not_delay_the_next_request(held: int) -> None:
    """The offer of the state, or of the average before, was lost. Each later commit still brings its average."""
    one, made = behind(held=held)
    made.seek()
    due = one.timeouts.next_deadline()
    one.now += 1.0
    give(made, "s0b", average_offer(STEP + 1), update(STEP + 1).average)
    assert asked(one) and one.timeouts.next_deadline() == due
