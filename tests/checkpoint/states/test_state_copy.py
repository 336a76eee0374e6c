"""A copy of a state file is verified while it is written."""

from __future__ import annotations

import pytest

from checkpoint.format.hashing import block_digests
from checkpoint.format.slices import TensorSlice
from checkpoint.states.state_copy import StateCopy, state_identity
from checkpoint.states.state_file import index_of, write_index

BLOCK = 64


def copied(folder, size, damaged=None):
    """Write the chunks of a state in reverse, and return the copy and the hash of its index."""
    values = bytes(number % 251 for number in range(size))
    inventory = [TensorSlice("w", "float32", (size // 4,), (0,), (size // 4,))]
    with (folder / "original").open("wb") as file:
        file.write(values)
        write_index(file, index_of(0, inventory, BLOCK, block_digests(values, BLOCK)))
    data = bytearray((folder / "original").read_bytes())
    if damaged is not None:
        data[damaged] ^= 1
    copy = StateCopy(folder / "copy", BLOCK)
    for start in reversed(range(0, len(data), BLOCK)):
        copy.write({start // BLOCK: bytes(data[start : start + BLOCK])})
    return copy, state_identity(folder / "original")[1]


@pytest.mark.parametrize("size", [8, 3 * BLOCK, 3 * BLOCK + 20])
def test_an_intact_copy_gets_its_name_only_at_the_end(tmp_path, size):
    copy, digest = copied(tmp_path, size)
    assert copy.wrong_chunks(digest) == [] and not (tmp_path / "copy").exists()
    copy.finish()
    copy.discard()
    assert (tmp_path / "copy").read_bytes() == (tmp_path / "original").read_bytes()


@pytest.mark.parametrize("damaged", [0, BLOCK + 1, 3 * BLOCK + 19, 3 * BLOCK + 20, 5 * BLOCK, -1])
def test_a_wrong_bit_is_traced_to_its_chunk_and_nothing_is_left(tmp_path, damaged):
    copy, digest = copied(tmp_path, 3 * BLOCK + 20, damaged)
    wrong = copy.wrong_chunks(digest)
    copy.discard()
    assert damaged % (tmp_path / "original").stat().st_size // BLOCK in wrong
    assert damaged not in range(3 * BLOCK + 20) or len(wrong) == 1
    assert [path.name for path in tmp_path.iterdir()] == ["original"]


def test_another_intact_state_is_not_taken_for_the_announced_one(tmp_path):
    copy, _ = copied(tmp_path, BLOCK)
    assert copy.wrong_chunks(bytes(32))
    copy.discard()
