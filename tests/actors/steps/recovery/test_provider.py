"""Giving a stage's state: to whom, what, and for how long it is kept."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.consensus.membership_messages import RequestDenied
from actors.steps.consensus.messages import Decided
from actors.steps.recovery.transfer_messages import (
    ChunkRequest,
    ChunkUnavailable,
    StateChunk,
    StateOffer,
    StateRequest,
    TransferKind,
)
from actors.steps.shared.arrays import KeptGradient
from actors.steps.shared.effects import ExportState, Notify, Send
from tests.actors.steps.recovery.giving import (
    average_offer,
    commit,
    exported,
    following,
    offers,
    provider,
    state_offer,
    update,
)
from tests.actors.steps.support.parts import STEP, clear, context, mail, notes, wanted


def test_the_state_is_exported_once_for_several_requests() -> None:
    one, made = provider()
    made.on_request("s0b", StateRequest(-1, 0))
    made.on_request("s0c", StateRequest(-1, 0))
    assert wanted(one, ExportState) == [ExportState(STEP)] and mail(one, StateOffer) == []
    made.exported(exported())
    told = [("s0b", state_offer()), ("s0b", Decided(one.decision)), ("s0c", state_offer())]
    assert mail(one, StateOffer, Decided) == [*told, ("s0c", Decided(one.decision))]
    clear(one)
    made.on_request("s0d", StateRequest(-1, 0))
    assert offers(one) == [("s0d", TransferKind.STATE, STEP)] and wanted(one, ExportState) == []


def test_an_offer_names_the_timeline_of_its_commit() -> None:
    """The run returned from 17 to 2, so commit 3 is of timeline 1."""
    for rollbacks, timeline in (((), 0), (((17, 2),), 1), (((17, 3),), 0)):
        one, made = provider(decided={"rollbacks": rollbacks})
        made.on_request("s0b", StateRequest(-1, 0))
        made.exported(exported())
        assert [offer for _, offer in mail(one, StateOffer)] == [state_offer(timeline=timeline)]


def test_later_commits_follow_as_averages() -> None:
    one, made = provider()
    following(one, made, "s0b", "s0c")
    commit(one, made, 4)
    told = [("s0b", Decided(one.decision)), ("s0b", average_offer(4))]
    assert mail(one, StateOffer, Decided) == [*told, ("s0c", Decided(one.decision)), ("s0c", average_offer(4))]
    clear(one)
    commit(one, made, 5)
    assert offers(one) == [("s0b", TransferKind.AVERAGE, 5), ("s0c", TransferKind.AVERAGE, 5)]


def test_a_later_request_gets_the_same_state_and_the_averages_since() -> None:
    one, made = provider()
    following(one, made, "s0b")
    commit(one, made, 4)
    commit(one, made, 5)
    clear(one)
    made.on_request("s0c", StateRequest(-1, 0))
    assert offers(one) == [
        ("s0c", TransferKind.STATE, 3),
        ("s0c", TransferKind.AVERAGE, 4),
        ("s0c", TransferKind.AVERAGE, 5),
    ]


def test_a_replica_with_an_earlier_commit_gets_only_what_follows() -> None:
    one, made = provider()
    following(one, made, "s0b")
    commit(one, made, 4)
    commit(one, made, 5)
    clear(one)
    made.on_request("s0c", StateRequest(4, -1))
    assert offers(one) == [("s0c", TransferKind.AVERAGE, 5)]
    clear(one)
    made.on_request("s0d", StateRequest(5, -1))
    assert offers(one) == [] and mail(one, Decided) == [("s0d", Decided(one.decision))]
    commit(one, made, 6)
    assert [to for to, _, number in offers(one) if number == 6] == ["s0b", "s0c", "s0d"]


def test_a_replica_that_comes_while_the_gradient_stays_in_the_shards_gets_the_next_state() -> None:
    one, made = provider()
    following(one, made, "s0b")
    one.paxos.decision = replace(one.decision, step=STEP + 1)
    one.held.commit, one.held.hashing = STEP + 1, True
    made.applied(replace(update(STEP + 1), average=KeptGradient(1, 0.0), hashes=()))
    assert wanted(one, ExportState) == [], "it is offered with its hash"
    one.held.hashing = False
    made.parameters_hashed()
    made.exported(exported(STEP + 1))
    assert offers(one) == [("s0b", TransferKind.STATE, STEP + 1)]


def test_the_last_average_is_enough_for_a_replica_that_missed_one_commit() -> None:
    one, made = provider()
    made.applied(update(STEP))
    made.on_request("s0b", StateRequest(STEP - 1, -1))
    assert offers(one) == [("s0b", TransferKind.AVERAGE, STEP)] and wanted(one, ExportState) == []
    made.on_request("s0c", StateRequest(STEP - 2, -1))
    assert wanted(one, ExportState) == [ExportState(STEP)]


@pytest.mark.parametrize("step", [0, 1])
def test_a_replica_without_a_useful_commit_gets_a_state(step: int) -> None:
    """-1 is no commit that averages lead on from."""
    one, made = provider(decided={"step": step})
    made.applied(update(step))
    made.on_request("s0b", StateRequest(-1, -1))
    assert wanted(one, ExportState) == [ExportState(step)]
    made.exported(exported(step))
    assert offers(one) == [("s0b", TransferKind.STATE, step)]


def test_an_event_names_the_receivers_of_the_state() -> None:
    one, made = provider()
    for peer in ("s0c", "s0b"):
        made.on_request(peer, StateRequest(-1, 0))
    one.peers.reachable.discard("s0c")
    made.exported(exported())
    assert [effect.event.sentence for effect in wanted(one, Notify)] == ["S0A provides commit 3 to S0B"]


def test_a_request_for_a_newer_state_gets_no_earlier_averages() -> None:
    one, made = provider()
    following(one, made, "s0b")
    made.on_request("s0b", StateRequest(-1, 4))
    commit(one, made, 4)
    assert offers(one) == [] and wanted(one, ExportState) == [ExportState(4)]


def test_a_state_that_is_too_old_is_offered_when_a_newer_one_is_held() -> None:
    one, made = provider()
    made.on_request("s0b", StateRequest(-1, STEP + 1))
    assert wanted(one, ExportState) == []
    commit(one, made, 4)
    assert wanted(one, ExportState) == [ExportState(4)]
    made.exported(exported(4))
    assert offers(one) == [("s0b", TransferKind.STATE, 4)]


def test_an_exported_state_that_is_too_old_is_exported_again() -> None:
    one, made = provider()
    following(one, made, "s0b")
    commit(one, made, 4)
    clear(one)
    made.on_request("s0c", StateRequest(-1, 4))
    assert offers(one) == [] and wanted(one, ExportState) == [ExportState(4)]
    made.exported(exported(4))
    assert offers(one) == [("s0c", TransferKind.STATE, 4)]


def test_nothing_is_provided_before_the_step_is_held() -> None:
    one, made = provider()
    one.held.commit = STEP - 1
    made.on_request("s0b", StateRequest(-1, 0))
    assert wanted(one, ExportState) == []
    one.held.commit = STEP
    made.serve()
    assert wanted(one, ExportState) == [ExportState(STEP)]


def test_an_unreachable_peer_gets_its_offer_when_it_is_back() -> None:
    one, made = provider()
    one.peers.reachable.discard("s0b")
    made.on_request("s0b", StateRequest(-1, 0))
    made.on_request("s0c", StateRequest(-1, 0))
    made.exported(exported())
    assert offers(one) == [("s0c", TransferKind.STATE, STEP)]
    one.peers.reachable.add("s0b")
    made.serve()
    assert offers(one)[1:] == [("s0b", TransferKind.STATE, STEP)]


@pytest.mark.parametrize(
    ("peer", "assigned", "given"),
    [
        ("s0b", (0,), True),
        ("s1a", (1,), False),
        ("s0b", (0, 1), False),  # it was moved away
        ("s0b", (1, 0), False),  # both stages are more of the model than one key may hold
        ("s0b", (), False),
        ("stranger", (0,), True),  # with a stage and no vote yet
    ],
)
def test_only_the_log_decides_who_gets_a_stages_state(peer: str, assigned: tuple[int, ...], given: bool) -> None:
    log = {**context("s0a", (4, 2)).decision.assignments, peer: assigned}
    one, made = provider(decided={"assignments": log}, max_share=0.6)
    one.peers.reachable.add(peer)
    made.on_request("s0c", StateRequest(-1, 0))
    made.exported(exported())
    clear(one)
    made.on_request(peer, StateRequest(-1, 0))
    made.on_chunk_request(peer, ChunkRequest(TransferKind.STATE, STEP, 0))
    assert (len(mail(one, StateOffer)), len(mail(one, StateChunk))) == (given, given)
    assert len(mail(one, RequestDenied)) == notes(one).count("refused") == (0 if given else 2)


def test_chunks_match_the_offer() -> None:
    one, made = provider()
    following(one, made, "s0b")
    commit(one, made, 4)
    clear(one)
    for part, number, chunk in ((TransferKind.STATE, 3, 0), (TransferKind.STATE, 3, 2), (TransferKind.AVERAGE, 4, 1)):
        made.on_chunk_request("s0b", ChunkRequest(part, number, chunk))
    assert [
        (send.to, send.message, send.payload.source.read(send.payload.chunk).tolist()) for send in wanted(one, Send)
    ] == [
        ("s0b", StateChunk(TransferKind.STATE, 3, 0), [1, 2]),
        ("s0b", StateChunk(TransferKind.STATE, 3, 2), [5]),
        ("s0b", StateChunk(TransferKind.AVERAGE, 4, 1), [4]),
    ]


@pytest.mark.parametrize(
    "request_",
    [
        ChunkRequest(TransferKind.STATE, 4, 0),
        ChunkRequest(TransferKind.STATE, STEP, 3),
        ChunkRequest(TransferKind.STATE, STEP, -1),
        ChunkRequest(TransferKind.AVERAGE, STEP, 0),
        ChunkRequest(TransferKind.AVERAGE, 5, 0),
    ],
)
def test_an_unavailable_chunk_is_reported_as_such(request_: ChunkRequest) -> None:
    one, made = provider()
    following(one, made, "s0b")
    made.on_chunk_request("s0b", request_)
    assert mail(one, ChunkUnavailable, StateChunk) == [("s0b", ChunkUnavailable(request_.part, request_.commit))]
