"""A vector from several providers at once: which chunks are requested from whom, and which are requested again."""

from __future__ import annotations

import numpy as np

from actors.steps.recovery.chunk_fetch import AverageFetch
from actors.steps.recovery.chunking import Chunking
from actors.steps.recovery.transfer_messages import StateOffer, TransferKind
from actors.steps.shared.arrays import Float32

VALUES = np.arange(23, dtype=np.float32)
CUTTING = Chunking(23, 2)
"""Twelve chunks, the last of one value."""
OFFER = StateOffer(TransferKind.STATE, 5, 0, CUTTING.hashes(VALUES), "proof", 1.0, 1)


def fetch(*providers: str) -> AverageFetch:
    made = AverageFetch(OFFER, CUTTING)
    made.providers += providers
    return made


def chunk(number: int) -> Float32:
    return CUTTING.cut(VALUES, number)


def test_chunks_are_requested_from_the_least_busy_provider_and_four_at_most() -> None:
    asked = fetch("a", "b").ask({"a", "b"}, {})
    assert asked == [(peer, number) for number, peer in enumerate("abababab")]


def test_outstanding_chunks_of_other_vectors_count() -> None:
    load = {"a": 3, "b": 1}
    assert fetch("a", "b").ask({"a", "b"}, load) == [("b", 0), ("b", 1), ("a", 2), ("b", 3)]
    assert load == {"a": 4, "b": 4}


def test_nothing_is_requested_from_unreachable_peers_or_without_an_offer() -> None:
    one = fetch("a", "b")
    assert {peer for peer, _ in one.ask({"b", "c"}, {})} == {"b"}
    assert fetch("a").ask({"b"}, {}) == []
    assert fetch().ask({"a"}, {}) == []


def test_a_chunk_is_requested_once() -> None:
    one = fetch("a")
    assert [number for _, number in one.ask({"a"}, {})] == [0, 1, 2, 3]
    assert one.ask({"a"}, {"a": 4}) == []
    assert one.take(1, chunk(1))
    assert one.ask({"a"}, {"a": 3}) == [("a", 4)]


def test_requested_chunks_that_are_not_here_are_outstanding() -> None:
    one = fetch("a", "b")
    one.ask({"a", "b"}, {"b": 2})
    one.take(0, chunk(0))
    load = {"a": 1}
    one.owed(load)
    assert load == {"a": 1 + 3, "b": 2}
    assert one.outstanding == {"a", "b"}


def test_outstanding_chunks_of_a_lost_provider_are_requested_from_others() -> None:
    one = fetch("a", "b")
    one.ask({"a", "b"}, {})  # a: 0, 2, 4, 6; b: 1, 3, 5, 7
    one.take(2, chunk(2))
    one.without("a")
    assert one.providers == ["b"]
    assert one.outstanding == {"b"}
    assert one.ask({"a", "b"}, {}) == [("b", 0), ("b", 4), ("b", 6), ("b", 8)]


def test_a_chunk_may_come_from_any_provider_and_counts_once() -> None:
    """Whose it was is not asked: the hash decides."""
    one = fetch("a")
    for number in range(CUTTING.count):
        assert one.begun == (number > 0) and not one.complete
        assert one.misses(number) and one.take(number, chunk(number))
        assert not one.misses(number), "what is here already is not looked at"
    assert one.complete
    assert one.values.tolist() == VALUES.tolist()


def test_a_chunk_that_does_not_exist_changes_nothing() -> None:
    one = fetch("a")
    assert not one.misses(12) and not one.misses(-1)
    assert not one.begun


def test_a_damaged_chunk_is_refused_and_stays_outstanding() -> None:
    one = fetch("a")
    one.ask({"a"}, {})
    assert not one.take(0, chunk(1))
    assert not one.fits(0, VALUES[:3])
    assert not one.fits(11, VALUES[22:22])
    assert not one.begun
    assert one.outstanding == {"a"}


def test_an_offer_is_of_the_same_vector_if_nothing_in_it_differs() -> None:
    hashes = CUTTING.hashes(VALUES)
    assert fetch().same(StateOffer(TransferKind.STATE, 5, 0, hashes, "proof", 1.0, 1))
    for other in (
        StateOffer(TransferKind.AVERAGE, 5, 0, hashes, "proof", 1.0, 1),
        StateOffer(TransferKind.STATE, 6, 0, hashes, "proof", 1.0, 1),
        StateOffer(TransferKind.STATE, 5, 1, hashes, "proof", 1.0, 1),
        StateOffer(TransferKind.STATE, 5, 0, hashes[::-1], "proof", 1.0, 1),
        StateOffer(TransferKind.STATE, 5, 0, hashes, "other", 1.0, 1),
        StateOffer(TransferKind.STATE, 5, 0, hashes, "proof", 0.5, 1),
        StateOffer(TransferKind.STATE, 5, 0, hashes, "proof", 1.0, 2),
    ):
        assert not fetch().same(other)


def test_a_value_has_four_bytes() -> None:
    assert fetch().nbytes == 92


def test_a_transfer_knows_when_its_vector_was_offered_first() -> None:
    assert (AverageFetch(OFFER, CUTTING, 7.5).began, AverageFetch(OFFER, CUTTING).began) == (7.5, 0.0)
