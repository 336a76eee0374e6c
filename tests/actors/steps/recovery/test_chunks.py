"""How a vector is cut into chunks, and the hashes that identify chunks and averages."""

from __future__ import annotations

import struct

import numpy as np
import pytest
from blake3 import blake3

from actors.steps.recovery.chunking import Chunking, state_chunk_size
from actors.steps.shared.arrays import digest
from tests.actors.steps.support.parts import hash_of_average


@pytest.mark.parametrize(
    ("length", "size", "count", "last"),
    [
        (0, 65536, 0, 0),
        (1, 65536, 1, 1),
        (65536, 65536, 1, 65536),
        (65537, 65536, 2, 1),
        (2048 * 65536, 65536, 2048, 65536),
        (2048 * 65536 + 1, 65537, 2048, 63490),  # 134217729 - 2047 * 65537
        (2048 * 262144, 262144, 2048, 262144),
        (2048 * 262144 + 1, 262144, 2049, 1),  # no chunk is above a MiB, so there are more of them
    ],
)
def test_a_chunk_is_between_a_quarter_of_a_mebibyte_and_one(length: int, size: int, count: int, last: int) -> None:
    cutting = Chunking(length, state_chunk_size(length))
    assert (cutting.size, cutting.count) == (size, count)
    assert cutting.elements(count - 1) == last
    if count > 1:
        assert cutting.elements(0) == size


@pytest.mark.parametrize(
    ("chunk", "elements"), [(-2, 0), (-1, 0), (0, 3), (1, 3), (2, 1), (3, 0), (4, 0)], ids=lambda value: str(value)
)
def test_seven_values_in_chunks_of_three_are_three_three_and_one(chunk: int, elements: int) -> None:
    assert Chunking(7, 3).elements(chunk) == elements


def test_chunks_are_consecutive() -> None:
    values = np.arange(7, dtype=np.float32)
    cutting = Chunking(7, 3)
    assert [cutting.cut(values, chunk).tolist() for chunk in range(3)] == [[0, 1, 2], [3, 4, 5], [6]]


def test_a_chunk_is_identified_by_its_hash() -> None:
    values = np.array([1.0, -2.0, 0.5], np.float32)
    assert digest(values) == blake3(struct.pack("<3f", 1.0, -2.0, 0.5)).digest(length=16)
    assert Chunking(3, 2).hashes(values) == (digest(values[:2]), digest(values[2:]))
    assert digest(np.array([0.0], np.float32)) != digest(np.array([-0.0], np.float32)), "bits and not values"


@pytest.mark.parametrize(
    ("length", "sizes", "fits"),
    [
        (7, [16, 16, 16], True),
        (7, [16, 16], False),
        (7, [16, 16, 16, 16], False),
        (7, [16, 16, 15], False),
        (7, [17, 16, 16], False),
        (6, [16, 16], True),
        (0, [], False),
    ],
    ids=str,
)
def test_hashes_fit_a_vector_if_there_is_one_of_sixteen_bytes_for_each_chunk(
    length: int, sizes: list[int], fits: bool
) -> None:
    assert Chunking(length, 3).fits([bytes(size) for size in sizes]) is fits


def test_an_average_is_hashed_in_the_pieces_of_its_replicas() -> None:
    """Five values: two replicas cut them into three and two, three replicas into two, two and one."""
    values = np.array([1, 2, 3, 4, 5], np.float32)

    def hashed(*pieces: bytes) -> str:
        whole = b"".join(blake3(piece).digest(length=16) for piece in pieces)
        return blake3(whole).hexdigest(length=16)

    one, two, three, four, five = (struct.pack("<f", value) for value in values)
    assert hash_of_average(values, 1) == hashed(one + two + three + four + five)
    assert hash_of_average(values, 2) == hashed(one + two + three, four + five)
    assert hash_of_average(values, 3) == hashed(one + two, three + four, five)
