"""The file of ids and its record: verified bytes, fields, and cache misses."""

from __future__ import annotations

import dataclasses
import fcntl
import json
import logging
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from orchestrator.data.tokens import id_store
from orchestrator.data.tokens.id_store import (
    CacheMissError,
    CorpusRecord,
    dtype_for,
    file_check,
    load,
    paths,
    save_record,
)
from orchestrator.data.tokens.tokenised import one_builder

RECORD = CorpusRecord(5, 2, 3, 256, "<u1", "print", "", "")


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Four blocks of ten bytes are checked."""
    monkeypatch.setattr(id_store, "_CHECKED_BLOCKS", 4)
    monkeypatch.setattr(id_store, "_CHECKED_BLOCK", 10)


@pytest.mark.parametrize(
    ("size", "unseen"),
    [
        (1, []),
        (10, []),
        (15, []),
        (40, []),  # all of four blocks
        (41, [30]),  # blocks at 31 * n // 3 = 0, 10, 20, 31
        (45, [10, 21, 22, 33, 34]),  # at 35 * n // 3 = 0, 11, 23, 35
    ],
)
def test_small_files_are_checked_whole_and_large_ones_in_blocks_spread_over_them(
    size: int, unseen: list[int], small: None, tmp_path: Path
) -> None:
    path, content = tmp_path / "ids", bytes(size)
    path.write_bytes(content)
    right = file_check(path)
    missed = []
    for at in range(size):
        path.write_bytes(content[:at] + b"\1" + content[at + 1 :])
        if file_check(path) == right:
            missed.append(at)
    assert missed == unseen


def test_the_size_is_part_of_the_check(small: None, tmp_path: Path) -> None:
    path, found = tmp_path / "ids", set()
    for size in range(100):
        path.write_bytes(bytes(size))
        found.add(file_check(path))
    assert len(found) == 100 and {len(one) for one in found} == {32}


@pytest.mark.parametrize(
    ("vocabulary", "kind"), [(1, "<u1"), (256, "<u1"), (257, "<u2"), (65_536, "<u2"), (65_537, "<u4"), (1 << 20, "<u4")]
)
def test_ids_have_the_smallest_little_endian_type(vocabulary: int, kind: str) -> None:
    assert dtype_for(vocabulary) == np.dtype(kind)


def kept(folder: Path, ids: bytes = b"ab\0c\0", **changes: object) -> CorpusRecord:
    """Save five ids and their record."""
    path, _ = paths(folder, "key")
    path.write_bytes(ids)
    record = dataclasses.replace(RECORD, check=file_check(path), **changes)  # type: ignore[arg-type]
    save_record(folder, "key", record)
    return record


def test_a_saved_corpus_can_be_loaded(tmp_path: Path) -> None:
    record = kept(tmp_path)
    assert [path.name for path in paths(tmp_path, "key")] == ["key.tokens", "key.json"]
    found, ids = load(tmp_path, "key")
    assert found == record and ids.tolist() == [97, 98, 0, 99, 0]
    assert type(ids) is np.ndarray and not ids.flags.writeable
    assert (tmp_path / "key.json").stat().st_mode & 0o777 == 0o644


def test_wider_ids_are_read_as_they_were_written(tmp_path: Path) -> None:
    kept(tmp_path, np.array([1, 300, 65_535], "<u2").tobytes(), tokens=3, dtype="<u2")
    assert load(tmp_path, "key")[1].tolist() == [1, 300, 65_535]


def test_a_missing_corpus_is_not_damaged(tmp_path: Path) -> None:
    with pytest.raises(CacheMissError, match=r"key\.tokens does not exist") as miss:
        load(tmp_path, "key")
    assert miss.value.damaged is False


@pytest.mark.parametrize("end", ["tokens", "json"])
def test_a_corpus_with_one_of_two_files_is_damaged(tmp_path: Path, end: str) -> None:
    kept(tmp_path)
    (tmp_path / f"key.{end}").unlink()
    with pytest.raises(CacheMissError) as miss:
        load(tmp_path, "key")
    assert miss.value.damaged is True


@pytest.mark.parametrize("field", [field.name for field in dataclasses.fields(CorpusRecord)])
def test_every_field_of_a_record_is_bound_by_its_check(tmp_path: Path, field: str) -> None:
    kept(tmp_path)
    path = tmp_path / "key.json"
    stored = json.loads(path.read_text())
    value = stored["record"][field]
    stored["record"][field] = value + 1 if isinstance(value, int) else f"{value}x"
    path.write_text(json.dumps(stored))
    with pytest.raises(CacheMissError, match="does not match its record") as miss:
        load(tmp_path, "key")
    assert miss.value.damaged is True


@pytest.mark.parametrize("content", ["", "[]", "{}", '{"record": {}}', '{"record": {"more": 1}, "check": ""}'])
def test_an_invalid_record_is_damage(tmp_path: Path, content: str) -> None:
    kept(tmp_path)
    (tmp_path / "key.json").write_text(content)
    with pytest.raises(CacheMissError, match=r"key\.json cannot be read") as miss:
        load(tmp_path, "key")
    assert miss.value.damaged is True


def test_one_builds_at_a_time(tmp_path: Path) -> None:
    def free() -> bool:
        with (tmp_path / "lock").open("ab") as other:
            try:
                fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
            return True

    with one_builder(tmp_path / "lock"):
        assert not free()
    assert free()


def test_a_wait_for_another_builder_is_logged_once_and_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clock = [100.0]
    times = SimpleNamespace(monotonic=lambda: clock[0], sleep=lambda seconds: clock.append(clock.pop() + seconds))
    monkeypatch.setattr("tenacity.time", times)
    monkeypatch.setattr("tenacity.nap.time", times)
    lock = tmp_path / "lock"
    with caplog.at_level(logging.INFO), one_builder(lock), one_builder(lock, timeout_s=2.0):
        assert 102.0 <= clock[0] < 102.1
    first, last = caplog.messages
    assert first == f"another process is tokenising the corpus; waiting for {lock}"
    assert last == f"another process has held {lock} until the deadline; building without it"


def test_a_corpus_is_built_without_file_locks_as_well(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*given: object) -> None:
        raise OSError(95, "not supported")

    monkeypatch.setattr(fcntl, "flock", refuse)
    built = []
    with one_builder(tmp_path / "lock"):
        built.append("here")
    assert built == ["here"]


def test_a_lock_file_that_cannot_be_created_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(OSError), one_builder(tmp_path / "none" / "lock"):
        raise AssertionError("it was built without a folder")
