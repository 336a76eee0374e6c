"""Which checkpoints are deleted, and in which order."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from checkpoint.catalog import CatalogEntry, CheckpointState, catalog
from checkpoint.format.names import CheckpointId
from checkpoint.retention import CleanupResult, RetentionPolicy, clean_up, outdated, remove_abandoned
from checkpoint.storage.store import FileInfo, Store
from tests.checkpoint.support.small_checkpoint import listed, save, write

GOOD, BAD, OPEN = CheckpointState.GOOD, CheckpointState.DAMAGED, CheckpointState.UNFINISHED


def deleted(policy: RetentionPolicy, there: list[CatalogEntry], now: float = 0.0) -> list[tuple[int, int]]:
    """Timeline and commit of the deleted checkpoints, newest first."""
    return [(id.timeline, id.commit) for id in outdated(there, policy, now)]


TENS = [listed(commit) for commit in range(10, 71, 10)]


@pytest.mark.parametrize(
    ("last", "every", "kept"),
    [
        (1, 0, [70]),
        (3, 0, [50, 60, 70]),
        (7, 0, [10, 20, 30, 40, 50, 60, 70]),
        (99, 0, [10, 20, 30, 40, 50, 60, 70]),
        (0, 0, [70]),
        (-2, 0, [70]),
        (1, 20, [20, 40, 60, 70]),
        (2, 30, [30, 60, 70]),
        (1, 1, [10, 20, 30, 40, 50, 60, 70]),
        (1, 1000, [70]),
    ],
)
def test_the_newest_checkpoints_and_the_multiples_stay(last: int, every: int, kept: list[int]) -> None:
    gone = [commit for _, commit in deleted(RetentionPolicy(keep_last=last, keep_every_n=every), TENS)]
    assert gone == [commit for commit in range(70, 9, -10) if commit not in kept]


@pytest.mark.parametrize(
    ("age", "kept"),
    [(0.0, [20, 40, 60, 70]), (79.0, [40, 60, 70]), (80.0, [20, 40, 60, 70]), (39.0, [70]), (40.0, [60, 70])],
)
def test_multiples_are_deleted_after_their_maximum_age(age: float, kept: list[int]) -> None:
    there = [listed(commit, created=commit) for commit in range(10, 71, 10)]  # at 100, commit 20 is 80 seconds old
    gone = [
        commit for _, commit in deleted(RetentionPolicy(keep_last=1, keep_every_n=20, max_age_s=age), there, now=100.0)
    ]
    assert gone == [commit for commit in range(70, 9, -10) if commit not in kept]


def test_the_newest_checkpoints_stay_at_any_age() -> None:
    assert deleted(RetentionPolicy(keep_last=2, keep_every_n=1, max_age_s=1.0), TENS[:2], now=1e9) == []


def test_the_timeline_counts_before_commit() -> None:
    there = [listed(90), listed(100), listed(20, timeline=1), listed(40, timeline=1), listed(5, timeline=2)]
    assert deleted(RetentionPolicy(keep_last=2), there) == [(1, 20), (0, 100), (0, 90)]
    assert deleted(RetentionPolicy(keep_last=1, keep_every_n=20), there) == [(0, 90)]


@pytest.mark.parametrize(
    ("there", "gone"),
    [
        pytest.param([listed(10), listed(20, BAD), listed(30)], [(0, 20)], id="damaged ones do not count as kept"),
        pytest.param([listed(10), listed(20), listed(30, BAD)], [], id="a newer damaged one stays"),
        pytest.param([listed(10, BAD), listed(20)], [(0, 10)], id="an older damaged one is deleted"),
        pytest.param(
            [listed(10, OPEN), listed(20), listed(30), listed(40)], [(0, 20)], id="unfinished ones are ignored"
        ),
        pytest.param([listed(10, BAD), listed(20, BAD)], [], id="without a good one all stay"),
    ],
)
def test_only_good_checkpoints_count(there: list[CatalogEntry], gone: list[tuple[int, int]]) -> None:
    assert deleted(RetentionPolicy(keep_last=2), there) == gone


def test_a_damaged_multiple_is_not_kept() -> None:
    there = [listed(20, BAD), listed(30), listed(40)]
    assert deleted(RetentionPolicy(keep_last=1, keep_every_n=10), there) == [(0, 20)]


class Slow(Store):
    """Records deletions in order, and reports configured modification times."""

    log: tuple[str, ...] = ()
    clock: float | None = 1000.0

    def delete(self, paths: object) -> None:
        """Delete and record."""
        listed = sorted(paths)  # type: ignore[call-overload]
        self.log += tuple(listed)
        super().delete(listed)

    def info(self, path: str) -> FileInfo | None:
        """Return configured modification times."""
        known = super().info(path)
        return None if known is None else FileInfo(known.size, self.clock)


@pytest.fixture
def store(tmp_path: Path) -> Slow:
    """An empty store."""
    opened = Slow.open(str(tmp_path))
    assert isinstance(opened, Slow)
    return opened


FIRST, SECOND, THIRD = CheckpointId(0, 1), CheckpointId(0, 2), CheckpointId(0, 3)


def test_the_manifest_is_deleted_before_the_other_files(store: Slow, tmp_path: Path) -> None:
    save(store, FIRST)
    save(store, SECOND)
    assert clean_up(store, RetentionPolicy(keep_last=1), 0.0) == CleanupResult((FIRST,), (), ())
    assert store.log[0] == FIRST.manifest and len(store.log) > 8
    assert all(path.startswith(FIRST.folder) for path in store.log)
    assert not (tmp_path / FIRST.folder).exists()


def leftover(store: Store, folder: Path, id: CheckpointId, modified: float) -> None:
    """Write one part of a checkpoint with the given modification time."""
    write(store, id, 0, 0, "w")
    for path in (folder / id.folder).rglob("*.*"):
        os.utime(path, (modified, modified))


@pytest.mark.parametrize(
    ("modified", "swept"),
    [(939.0, True), (940.0, False), (999.0, False), (2000.0, False)],
    ids=["61 s before", "60 s before", "1 s before", "after"],
)
def test_an_unfinished_checkpoint_is_deleted_after_the_grace_period(
    store: Slow, tmp_path: Path, modified: float, swept: bool
) -> None:
    leftover(store, tmp_path, FIRST, modified)
    save(store, SECOND)
    removal = clean_up(store, RetentionPolicy(keep_last=1, grace_s=60.0), now=0.0)
    assert removal == CleanupResult((), (FIRST,) if swept else (), ())
    assert (tmp_path / FIRST.folder).exists() is not swept


def test_a_recently_changed_file_keeps_an_unfinished_checkpoint(store: Slow, tmp_path: Path) -> None:
    leftover(store, tmp_path, FIRST, 0.0)
    os.utime(sorted((tmp_path / FIRST.folder).rglob("*.*"))[0], (990.0, 990.0))
    save(store, SECOND)
    assert clean_up(store, RetentionPolicy(grace_s=60.0), now=0.0).unfinished == ()


def test_unfinished_checkpoints_stay_when_newer_or_busy_or_without_times(store: Slow, tmp_path: Path) -> None:
    for id in (FIRST, THIRD):
        leftover(store, tmp_path, id, 0.0)
    assert clean_up(store, RetentionPolicy(grace_s=60.0), now=0.0).unfinished == (), "there is no good one yet"
    save(store, SECOND)
    assert clean_up(store, RetentionPolicy(grace_s=60.0), now=0.0, busy=[FIRST]).unfinished == ()
    store.clock = None
    assert clean_up(store, RetentionPolicy(grace_s=60.0), now=0.0).unfinished == ()
    store.clock = 1000.0
    assert clean_up(store, RetentionPolicy(grace_s=60.0), now=0.0).unfinished == (FIRST,)
    assert [(one.id, one.state) for one in catalog(store)] == [(THIRD, OPEN), (SECOND, GOOD)]


def test_busy_checkpoints_stay(store: Slow) -> None:
    for id in (FIRST, SECOND, THIRD):
        save(store, id)
    assert clean_up(store, RetentionPolicy(keep_last=1), 0.0, busy=[SECOND]).removed == (FIRST,)


def test_the_last_unfinished_checkpoint_is_abandoned_only_once_it_has_failed(store: Slow, tmp_path: Path) -> None:
    good, old, last, begun, later = (CheckpointId(0, commit) for commit in range(1, 6))
    save(store, good)
    for id in (old, last, begun, later):
        leftover(store, tmp_path, id, 0.0)
    assert remove_abandoned(store, RetentionPolicy(), begun) == (old,)
    assert remove_abandoned(store, RetentionPolicy(), begun, failed=last) == (last,)
    assert remove_abandoned(store, RetentionPolicy(), begun, failed=good) == ()
    assert [(one.id, one.state) for one in catalog(store)] == [(later, OPEN), (begun, OPEN), (good, GOOD)]
