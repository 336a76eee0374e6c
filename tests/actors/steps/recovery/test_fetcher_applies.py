"""Fetched states and averages are loaded in the order of their commits if they were decided; else their providers are
dropped."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from actors.steps.recovery.fetcher import StateFetcher
from actors.steps.recovery.transfer_messages import ChunkRequest, ChunkUnavailable, StateRequest, TransferKind
from actors.steps.shared.effects import ApplyUpdate, LoadState, Notify, StoreChunk
from actors.steps.shared.events import StateLoaded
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
from tests.actors.steps.support.parts import STEP, clear, mail, notes, vector, wanted


def seeking(held: int = -1, replicas: int = 3, **changes: Any) -> tuple[StepContext, StateFetcher]:
    one, made = behind(replicas, held, **changes)
    made.seek()
    clear(one)
    return one, made


def applied(one: StepContext) -> list[tuple[int, list[float], float]]:
    return [(effect.step, effect.average.tolist(), effect.clip_factor) for effect in wanted(one, ApplyUpdate)]


def give_average(made: StateFetcher, commit: int, peer: str = "s0b") -> None:
    give(made, peer, average_offer(commit), update(commit).average)


def test_a_complete_state_is_loaded() -> None:
    one, made = seeking(held=1)
    made.offer("s0b", state_offer())
    for number in (2, 0):
        send(made, "s0b", *chunk_of(state_offer(), STATE, number))
    assert wanted(one, LoadState) == [] and one.held.commit == 1
    send(made, "s0c", *chunk_of(state_offer(), STATE, 1))
    (load,) = wanted(one, LoadState)
    stored = {effect.chunk: effect.values.tolist() for effect in wanted(one, StoreChunk)}
    assert load.commit == STEP and stored == {0: [1, 2], 1: [3, 4], 2: [5]}
    assert one.held.commit == -1, "the shards hold neither the one nor the other meanwhile"
    assert one.timeouts.is_running(("load",)) and one.held.loading
    made.loaded(StateLoaded(STEP, "hash"))
    assert (one.held.commit, one.held.parameter_hash, one.held.loading) == (STEP, "hash", False)
    assert not one.timeouts.is_running(("load",))


def test_a_state_with_another_hash_than_offered_is_not_held() -> None:
    one, made = seeking()
    give(made, "s0b", state_offer(), STATE)
    clear(one)
    made.loaded(StateLoaded(STEP, "other"))
    assert one.held.commit == -1 and notes(one) == ["damaged"]
    assert [to for to, _ in mail(one, StateRequest)] == ["s0b", "s0c"]


def test_an_unexpected_state_is_not_held() -> None:
    one, made = seeking()
    made.loaded(StateLoaded(STEP, "hash"))
    assert one.held.commit == -1 and notes(one) == ["damaged"]


def test_averages_are_applied_in_the_order_of_their_commits() -> None:
    one, made = seeking(held=1)
    give_average(made, 3)
    assert applied(one) == []
    give_average(made, 2)
    assert applied(one) == [(1, [2, 0, 2], 0.5)]
    assert one.held.commit == 1 and one.timeouts.is_running(("apply",)) and one.held.loading
    assert made.applied(1, "two")
    assert (one.held.commit, one.held.parameter_hash) == (2, "two")
    assert applied(one)[1:] == [(2, [3, 0, 3], 0.5)]
    assert made.applied(2, "three")
    assert (one.held.commit, one.held.loading, one.timeouts.is_running(("apply",))) == (3, False, False)


def test_averages_wait_for_the_state_before_them() -> None:
    one, made = seeking()
    give(made, "s0b", state_offer(1), STATE)
    give_average(made, 2)
    give_average(made, 3)
    assert applied(one) == []
    made.loaded(StateLoaded(1, "hash"))
    assert applied(one) == [(1, [2, 0, 2], 0.5)]


def test_an_update_of_its_own_round_is_not_a_fetched_one() -> None:
    one, made = seeking(held=1)
    assert not made.applied(1, "two")
    assert one.held.commit == 1


def test_nothing_is_loaded_while_a_decided_update_is_applied() -> None:
    one, made = seeking(held=1)
    made.offer("s0b", average_offer(2))
    one.held.applying = PendingUpdate(2, vector(1), 1.0, (), 1)
    for number in range(2):
        send(made, "s0b", *chunk_of(average_offer(2), update(2).average, number))
    assert applied(one) == []


def decided(hashes: dict[int, str], step: int = STEP) -> dict[str, Any]:
    return {"averages": hashes, "step": step, "clip_factor": average_offer(step).clip_factor}


def test_an_average_is_not_applied_with_another_clip_factor_than_was_decided() -> None:
    one, made = seeking(held=2, decided=decided({0: average_offer(STEP).proof}) | {"clip_factor": 0.001})
    give_average(made, STEP)
    assert not applied(one) and "damaged" in notes(one)


@pytest.mark.parametrize(
    ("hashes", "good"),
    [
        ({0: average_offer(STEP).proof}, True),
        ({0: "another"}, False),
        ({0: "another", 1: average_offer(STEP).proof}, False),
        ({}, True),  # a decision that does not name it
        ({1: "another"}, True),
    ],
    ids=["decided", "not decided", "of another stage", "nothing is known", "only of another stage"],
)
def test_an_average_is_applied_only_if_its_hash_was_decided(hashes: dict[int, str], good: bool) -> None:
    one, made = seeking(held=2, decided=decided(hashes))
    give_average(made, STEP)
    assert len(applied(one)) == good
    if not good:
        assert "damaged" in notes(one) and one.held.commit == 2
        assert [to for to, _ in mail(one, StateRequest)] == ["s0c"], (
            "its donor is not asked as long as there are others"
        )


def test_the_decision_does_not_name_earlier_averages() -> None:
    one, made = seeking(held=1, decided=decided({0: "of commit 3"}))
    give_average(made, 2)
    assert len(applied(one)) == 1


def test_an_average_without_the_offered_hash_is_refused() -> None:
    one, made = seeking(held=1)
    give(made, "s0b", replace(average_offer(2), proof="another"), update(2).average)
    assert applied(one) == [] and "damaged" in notes(one)
    clear(one)
    made.offer("s0b", average_offer(2))
    assert asked(one) == []
    give_average(made, 2, "s0c")
    assert len(applied(one)) == 1


def test_an_average_has_a_hash_for_each_chunk_of_its_replicas() -> None:
    one, made = seeking(held=1)
    give(made, "s0b", replace(average_offer(2), replicas=3), update(2).average)
    assert applied(one) == [] and asked(one) == []


def test_all_providers_of_a_wrong_average_are_dropped_at_once() -> None:
    one, made = seeking(held=2, replicas=4, decided=decided({0: "another"}))
    made.offer("s0c", average_offer(STEP))
    give_average(made, STEP)
    assert mail(one, StateRequest) == [("s0d", StateRequest(2, -1))]


def test_a_damaged_chunk_is_reported_and_all_is_fetched_from_others() -> None:
    one, made = seeking()
    made.offer("s0b", state_offer())
    made.offer("s0c", state_offer())
    clear(one)
    send(made, "s0b", chunk_of(state_offer(), STATE, 1)[0], (vector(3, 5),))
    (note,) = [effect.event.sentence for effect in one.out if isinstance(effect, Notify)]
    assert "commit 3: chunk 1 of the state from S0B is damaged" in note
    assert {to for to, *_ in asked(one)} == {"s0c"}
    clear(one)
    made.offer("s0b", state_offer())
    made.peer_lost("s0c")
    assert {to for to, *_ in asked(one)} <= {"s0c"}
    assert [to for to, _ in mail(one, StateRequest)] == ["s0c"]


def test_a_provider_of_damaged_data_is_asked_if_it_is_the_only_one() -> None:
    one, made = seeking(replicas=2)
    made.offer("s0b", state_offer())
    clear(one)
    send(made, "s0b", chunk_of(state_offer(), STATE, 1)[0], (vector(3, 5),))
    assert [to for to, _ in mail(one, StateRequest)] == ["s0b"]
    give(made, "s0b", state_offer(), STATE)
    made.loaded(StateLoaded(STEP, "hash"))
    assert one.held.commit == STEP


def test_a_provider_of_damaged_data_counts_again_once_the_state_is_here() -> None:
    one, made = seeking()
    made.offer("s0b", state_offer())
    send(made, "s0b", chunk_of(state_offer(), STATE, 1)[0], (vector(3, 5),))
    made.parameters_ready()
    clear(one)
    made.seek()
    assert [to for to, _ in mail(one, StateRequest)] == ["s0b", "s0c"]


def test_an_unexpected_chunk_changes_nothing() -> None:
    one, made = seeking()
    made.offer("s0b", state_offer())
    for chunk, values in (chunk_of(state_offer(2), STATE, 0), chunk_of(average_offer(STEP), STATE, 0)):
        send(made, "s0b", chunk, values)
    assert one.ignored.total() == 2 and notes(one) == []


def test_an_unavailable_chunk_is_requested_again() -> None:
    one, made = seeking()
    made.offer("s0b", state_offer())
    made.offer("s0c", state_offer())
    clear(one)
    made.chunk_unavailable("s0b", ChunkUnavailable(TransferKind.AVERAGE, STEP))
    made.chunk_unavailable("s0b", ChunkUnavailable(TransferKind.STATE, 2))
    assert mail(one, ChunkRequest, StateRequest) == [], "something else is meant"
    made.chunk_unavailable("s0b", ChunkUnavailable(TransferKind.STATE, STEP))
    assert {to for to, *_ in asked(one)} == {"s0c"} and mail(one, StateRequest) == []
    made.chunk_unavailable("s0c", ChunkUnavailable(TransferKind.STATE, STEP))
    assert [to for to, _ in mail(one, StateRequest)] == ["s0b", "s0c"]


def test_a_transfer_without_providers_begins_again() -> None:
    one, made = seeking()
    made.offer("s0b", state_offer())
    send(made, "s0b", *chunk_of(state_offer(), STATE, 0))
    made.chunk_unavailable("s0b", ChunkUnavailable(TransferKind.STATE, STEP))
    clear(one)
    made.offer("s0c", state_offer())
    assert [chunk for _, _, _, chunk in asked(one)] == [0, 1, 2]


def test_one_unavailable_average_leaves_the_others() -> None:
    one, made = seeking(held=1)
    made.offer("s0b", average_offer(2))
    made.offer("s0b", average_offer(3))
    clear(one)
    made.chunk_unavailable("s0b", ChunkUnavailable(TransferKind.AVERAGE, 3))
    assert mail(one, StateRequest) == []


def test_an_event_reports_size_and_time_of_the_transfer() -> None:
    one, made = seeking()
    one.now = 3.0
    made.offer("s0b", state_offer())
    one.now = 5.5
    give(made, "s0b", state_offer(), STATE)
    assert [effect.event.sentence for effect in wanted(one, Notify)] == [
        "S0A has the state of commit 3, 0.0 MB, from S0B in 2.50 s"
    ]


def test_with_more_than_sixteen_averages_ahead_a_newer_state_is_requested() -> None:
    one, made = seeking()
    for commit in range(5, 21):
        made.offer("s0b", average_offer(commit))
    assert mail(one, StateRequest) == []
    made.offer("s0b", average_offer(21))
    assert [to for to, _ in mail(one, StateRequest)] == ["s0b", "s0c"]
    clear(one)
    made.offer("s0b", average_offer(5))
    assert asked(one) == [("s0b", TransferKind.AVERAGE, 5, 0), ("s0b", TransferKind.AVERAGE, 5, 1)]
