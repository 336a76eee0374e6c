"""The same tests on a disk, in memory, and on an S3-compatible server."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest
from fsspec.implementations.local import LocalFileSystem

from checkpoint.catalog import CheckpointState, catalog, newest_good
from checkpoint.format.errors import StoreError
from checkpoint.format.names import CheckpointId
from checkpoint.retention import RetentionPolicy, clean_up
from checkpoint.storage.retry import RetryPolicy
from checkpoint.storage.store import Store
from tests.checkpoint.support.small_checkpoint import IMPATIENT, assert_newest_is_whole, save, write

FIRST, SECOND = CheckpointId(0, 1), CheckpointId(0, 2)


@pytest.mark.slow
def test_every_store_can_save_load_and_delete_a_checkpoint(store_url: str) -> None:
    store = Store.open(store_url, IMPATIENT)
    assert catalog(store) == []
    save(store, FIRST)
    write(store, CheckpointId(0, 0), 1, 1, "left-over")
    save(store, SECOND)
    assert assert_newest_is_whole(store) == SECOND
    assert [one.state for one in catalog(store)] == [
        CheckpointState.GOOD,
        CheckpointState.GOOD,
        CheckpointState.UNFINISHED,
    ]
    removal = clean_up(store, RetentionPolicy(keep_last=1, grace_s=-3600.0), now=0.0)
    assert removal.removed == (FIRST,)
    assert removal.unfinished == (CheckpointId(0, 0),)
    again = Store.open(store_url)
    assert [one.id for one in catalog(again)] == [SECOND]
    assert newest_good(again, deep=True)[0].id == SECOND


@pytest.mark.parametrize("url", ["nonsense://x/y", "s3:/", "memory"])
def test_an_invalid_url_is_reported_in_one_sentence_or_is_a_folder(url: str) -> None:
    try:
        store = Store.open(url)
    except StoreError as error:
        assert "\n" not in str(error)
    else:
        assert isinstance(store, Store)


@pytest.mark.parametrize("name", ["a::b", "run[1]", "50%", "#1 ~x"])
def test_a_folder_of_any_name_holds_checkpoints(tmp_path: Path, name: str) -> None:
    save(Store.open(str(tmp_path / name)), FIRST)
    assert [path.name for path in tmp_path.iterdir()] == [name]
    assert assert_newest_is_whole(Store.open(f"file://{tmp_path}/{name}")) == FIRST


def test_an_unreachable_store_is_reported(tmp_path: Path) -> None:
    blocked = tmp_path / "file"
    blocked.write_text("")
    with pytest.raises(StoreError, match=r"writing .* failed"):
        save(Store.open(f"{blocked}/below", IMPATIENT), FIRST)


def test_waits_double_up_to_the_last_attempt() -> None:
    waits: list[float] = []
    retry = RetryPolicy(max_attempts=6, initial_wait_s=1.0, max_wait_s=5.0, sleep=waits.append)
    failing = Mock(side_effect=OSError)
    with pytest.raises(OSError):
        retry.call(failing, lambda error: True)
    assert failing.call_count == retry.max_attempts
    assert waits == pytest.approx([1.0, 2.0, 4.0, 5.0, 5.0], rel=retry.jitter)
    assert waits[-1] != waits[-2], "participants that fail together do not retry together"


def test_a_file_system_with_real_folders_gets_them_and_azure_has_times(tmp_path):
    class Remote(LocalFileSystem):
        protocol = "sftp"

        def info(self, path, **options):
            found = super().info(path, **options)
            written = datetime.fromtimestamp(1_000, UTC)
            return {"name": found["name"], "size": found["size"], "type": found["type"], "last_modified": written}

    store = Store(Remote(), str(tmp_path), IMPATIENT)
    store.put("new/folder/file", b"abc")
    assert [(one.size, one.modified) for one in store.files("new/folder").values()] == [(3, 1_000)]
