"""A state file has the values in the order of the inventory, and any changed byte of it is detected."""

from __future__ import annotations

import io
from pathlib import Path

import pytest
import torch
from blake3 import blake3

from checkpoint.format.errors import DamagedError, IncompatibleError
from checkpoint.states.state_file import open_state, read_index, write_state
from tests.checkpoint.states.written import BLOCK_BYTES, INVENTORY, state, written
from tests.checkpoint.support.small_checkpoint import inventory, stream, values, whole


def test_the_file_begins_with_all_values_and_the_index_has_a_hash_of_each_block(tmp_path: Path) -> None:
    path = tmp_path / "one.state"
    expected = b"".join(values.numpy().tobytes() for values in state().values())
    content = written(path)
    assert content[: len(expected)] == expected
    (file,) = read_index(path).files
    blocks = [expected[at : at + BLOCK_BYTES] for at in range(0, len(expected), BLOCK_BYTES)]
    assert file.size == len(expected) == 284 and file.blocks == tuple(blake3(block).hexdigest() for block in blocks)


def test_all_replicas_write_the_same_bytes(tmp_path: Path) -> None:
    assert written(tmp_path / "one") == written(tmp_path / "other") != written(tmp_path / "another", seed=1)


def test_tensors_are_read_in_any_order_and_also_by_rows(tmp_path: Path) -> None:
    path, expected = tmp_path / "one.state", state()
    written(path)
    for one, found in open_state(path).read(INVENTORY[::-1]):
        assert torch.equal(found, expected[one.name])
    ((_, rows),) = open_state(path).read([INVENTORY[0].take_rows(2, 5)])
    assert torch.equal(rows, expected["model.weight"][2:5])


def test_values_of_other_types_keep_their_bits(tmp_path: Path) -> None:
    path = tmp_path / "one.state"
    with path.open("wb") as file:
        write_state(file, 0, inventory(0), stream(0, 7), 100)
    for one, found in open_state(path).read(inventory(0)):
        assert torch.equal(found, values(one, 7)) and found.dtype == getattr(torch, one.dtype)


@pytest.mark.slow
def test_any_changed_byte_is_detected(tmp_path: Path) -> None:
    path = tmp_path / "one.state"
    good = written(path)
    for at in range(len(good)):
        path.write_bytes(good[:at] + bytes([good[at] ^ 4]) + good[at + 1 :])
        with pytest.raises(DamagedError, match=r"^one\.state "):
            list(open_state(path).read(INVENTORY))


@pytest.mark.parametrize("length", [0, 1, 39, 40, 200, 284, 300, -1, -40])
def test_a_file_that_is_not_whole_is_refused(tmp_path: Path, length: int) -> None:
    path = tmp_path / "one.state"
    path.write_bytes(written(path)[:length])
    with pytest.raises(DamagedError, match=r"^one\.state "):
        open_state(path)


def test_a_file_that_is_longer_or_missing_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "one.state"
    path.write_bytes(b"more" + written(path))
    with pytest.raises(DamagedError, match="does not have the size that its index says"):
        open_state(path)
    with pytest.raises(DamagedError, match=r"other\.state cannot be read \(No such file or directory\)"):
        open_state(tmp_path / "other.state")


def test_the_state_of_another_model_is_refused_before_anything_is_read(tmp_path: Path) -> None:
    path = tmp_path / "one.state"
    written(path)
    for wanted, problem in (
        (whole("model.bias", (5,)), r"one\.state has no tensor 'model\.bias'"),
        (whole("model.weight", (8, 5)), r"is float32 of \(7, 5\) in one\.state, but the model needs .* of \(8, 5\)"),
    ):
        with pytest.raises(IncompatibleError, match=problem):
            next(open_state(path).read([wanted]))


def test_tensors_that_do_not_match_the_inventory_are_not_written() -> None:
    given = [(one, state()[one.name]) for one in INVENTORY]
    for tensors in (given[:-1], given[::-1], [(given[0][0], torch.zeros(3)), *given[1:]], [*given, given[0]]):
        with pytest.raises(ValueError, match=r"was expected|zip\(\)"):
            write_state(io.BytesIO(), 0, INVENTORY, tensors, BLOCK_BYTES)
