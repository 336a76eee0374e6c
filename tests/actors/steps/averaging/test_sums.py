"""The result of a round: the same bits in any order of arrival, their hash and their sum of squares."""

from __future__ import annotations

import itertools
import struct

import numpy as np
import pytest
from blake3 import blake3

from actors.steps.averaging.allreduce import AllReduce
from actors.steps.averaging.messages import AllReducePhase
from actors.steps.shared.arrays import Float32

GROUP = ("a", "b", "c")


def vector(*values: float) -> Float32:
    return np.array(values, dtype=np.float32)


def exchange(values: dict[str, Float32], arrival: tuple[str, ...], group: tuple[str, ...]) -> dict[str, AllReduce]:
    """All rounds after every slice has arrived; those of a peer that is earlier in `arrival` come first."""
    rounds = {peer: AllReduce(group, peer, values[peer]) for peer in group}
    sent = {peer: rounds[peer].start() for peer in group}
    sums = []
    for sender in arrival:
        for out in sent[sender]:
            sums += rounds[out.to].receive(sender, out.phase, out.chunk, out.values)
    for out in sums:  # each made by the owner of its chunk
        assert rounds[out.to].receive(group[out.chunk % len(group)], out.phase, out.chunk, out.values) == []
    return rounds


# 1e8 + -1e8 + 1 is 1, and 1e8 + (-1e8 + 1) is 0: float32 has no number between 1e8 - 8 and 1e8.
FIRST = {"a": vector(1e8, 1e8, 1e8), "b": vector(-1e8, -1e8, -1e8), "c": vector(1.0, 1.0, 1.0)}


@pytest.mark.parametrize("arrival", list(itertools.permutations(GROUP)), ids="".join)
def test_slices_are_added_in_the_order_of_peer_ids(arrival: tuple[str, ...]) -> None:
    rounds = exchange(FIRST, arrival, GROUP)
    for one in rounds.values():
        assert one.complete
        assert one.average.tobytes() == vector(1.0, 1.0, 1.0).tobytes()
    assert len({one.digest for one in rounds.values()}) == 1
    assert {one.sum_of_squares for one in rounds.values()} == {3.0}


@pytest.mark.parametrize("arrival", list(itertools.permutations(GROUP)), ids="".join)
def test_another_order_of_the_group_gives_another_sum(arrival: tuple[str, ...]) -> None:
    """(1 + 1e8) + -1e8 is 0: the order is the one that the leader names."""
    rounds = exchange(FIRST, arrival, ("c", "a", "b"))
    assert all(one.average.tobytes() == vector(0.0, 0.0, 0.0).tobytes() for one in rounds.values())


def test_gradients_are_weighted_so_they_are_added_and_not_averaged() -> None:
    rounds = exchange({"a": vector(1.0, 10.0), "b": vector(2.0, 20.0)}, ("a", "b"), ("a", "b"))
    assert rounds["a"].average.tolist() == rounds["b"].average.tolist() == [3.0, 30.0]


def test_a_replicas_own_gradient_is_only_read() -> None:
    values = {"a": vector(1.0, 10.0), "b": vector(2.0, 20.0)}
    for one in values.values():
        one.flags.writeable = False
    exchange(values, ("b", "a"), ("a", "b"))
    assert values["a"].tolist() == [1.0, 10.0]


def test_a_single_replica_completes_at_once() -> None:
    one = AllReduce(("a",), "a", vector(3.0, 4.0))
    assert one.start() == []
    assert one.complete and one.missing() == []
    assert one.average.tolist() == [3.0, 4.0]
    assert one.sum_of_squares == 25.0


def test_the_hash_is_that_of_the_chunks_hashes_of_the_sum() -> None:
    """Three values for two replicas are chunks of two and one: (1+2, 2+2) and (3+2)."""
    rounds = exchange({"a": vector(1.0, 2.0, 3.0), "b": vector(2.0, 2.0, 2.0)}, ("a", "b"), ("a", "b"))
    chunks = [struct.pack("<2f", 3.0, 4.0), struct.pack("<1f", 5.0)]
    whole = b"".join(blake3(chunk).digest(length=16) for chunk in chunks)
    expected = blake3(whole).hexdigest(length=16)
    assert [one.digest for one in rounds.values()] == [expected, expected]


def test_the_sum_of_squares_is_of_the_sum_and_has_double_precision() -> None:
    """Of (3, 4, 12): 9 + 16 + 144. Squares of 1e20 are beyond float32, which has no 2^24 + 1 either."""
    small = exchange({"a": vector(1.0, 2.0, 6.0), "b": vector(2.0, 2.0, 6.0)}, ("a", "b"), ("a", "b"))
    assert [one.sum_of_squares for one in small.values()] == [169.0, 169.0]
    large = AllReduce(("a",), "a", vector(1e20))
    large.start()
    assert large.sum_of_squares == pytest.approx(1e40, rel=1e-6)
    fine = AllReduce(("a",), "a", vector(4096.0, 1.0))
    fine.start()
    assert fine.sum_of_squares == 4096.0**2 + 1.0


def test_an_invalid_sum_shows_in_the_sum_of_squares() -> None:
    one = AllReduce(("a",), "a", vector(1.0, float("nan")))
    one.start()
    assert one.complete and one.sum_of_squares != one.sum_of_squares


@pytest.mark.parametrize("wrong", [float("nan"), float("inf"), 3e38])
def test_the_replica_that_spoils_a_sum_is_named(wrong: float) -> None:
    """3e38 is finite, and its sum with others is not."""
    good, bad = np.full(6, 2e38, np.float32), np.full(6, wrong, np.float32)
    one = AllReduce("abc", "a", good)
    one.start()
    one.receive("b", AllReducePhase.SCATTER, 0, good[:2])
    assert one.receive("c", AllReducePhase.SCATTER, 0, bad[:2]) == []
    assert (one.spoilt_by, one.missing(), one.complete) == ("c", ["c"], False)
    two = AllReduce("abc", "a", good)
    two.receive("b", AllReducePhase.GATHER, 1, np.full(2, np.nan, np.float32))
    assert two.spoilt_by == "b"


def test_nobody_is_named_if_the_own_gradient_is_not_finite_either() -> None:
    one = AllReduce("ab", "a", np.array([1.0, np.nan], np.float32))
    one.start()
    assert one.receive("b", AllReducePhase.SCATTER, 0, np.full(1, np.nan, np.float32)) and not one.spoilt_by
