"""Vectors in memory that two processes share."""

from __future__ import annotations

import pickle
import subprocess
import sys
import tempfile

import pytest

from actors.shards.shared_vectors import MappedVectors, SharedVectors

SHARD = """
import pickle, sys
from actors.shards.shared_vectors import MappedVectors
MappedVectors().open(pickle.load(sys.stdin.buffer))[:] += 1
"""


@pytest.mark.parametrize("anonymous", [True, False])
def test_another_process_writes_its_part_and_no_file_is_left(anonymous, monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    if not anonymous:
        monkeypatch.setattr("sharding.anonymous_files._memfd_create", None)
    vectors = SharedVectors()
    vector = vectors.new(4)
    vector[:] = 5
    subprocess.run([sys.executable, "-c", SHARD], input=pickle.dumps(vectors.part(vector, range(1, 3))), check=True)
    vectors.opened(vector)
    assert vector.tolist() == [5, 6, 6, 5] and not list(tmp_path.iterdir())


def test_memory_is_used_again_only_when_no_view_is_left() -> None:
    vectors = SharedVectors()
    first = vectors.new(4)
    file, view = vectors.part(first, range(4)).file, first[2:].data
    del first
    second = vectors.new(4)
    assert vectors.part(second, range(4)).file != file
    del view
    third = vectors.new(4)
    assert vectors.part(third, range(4)).file == file
    assert third in vectors and third[:2] not in vectors and third.copy() not in vectors


def test_a_shard_does_not_write_to_a_file_that_has_taken_the_number_of_a_vector(tmp_path) -> None:
    vectors = SharedVectors()
    part = vectors.part(vectors.new(4), range(4))
    vectors.shrink()
    with (tmp_path / "votes").open("wb"), pytest.raises(FileNotFoundError):
        MappedVectors().open(part)
