"""Retention by number, commit and age. The newest good checkpoint and busy ones always stay."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from checkpoint import catalog as catalogs
from checkpoint import retention
from checkpoint.catalog import CheckpointState, catalog
from checkpoint.format.names import CheckpointId
from checkpoint.retention import RetentionPolicy, clean_up, outdated
from checkpoint.storage.store import Store
from orchestrator.config.loading import load
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from tests.checkpoint.support.small_checkpoint import assert_newest_is_whole, listed, save, write

GOOD, BAD, OPEN = CheckpointState.GOOD, CheckpointState.DAMAGED, CheckpointState.UNFINISHED
CASES = [
    (RetentionPolicy(keep_last=2), [(10, GOOD), (20, GOOD), (30, GOOD)], [10]),
    (RetentionPolicy(keep_last=0), [(10, GOOD), (20, GOOD)], [10]),
    (
        RetentionPolicy(keep_last=1, keep_every_n=20),
        [(10, GOOD), (20, GOOD), (30, GOOD), (40, GOOD), (50, GOOD)],
        [10, 30],
    ),
    (RetentionPolicy(keep_last=1, keep_every_n=20, max_age_s=65), [(20, GOOD), (40, GOOD), (50, GOOD)], [20]),
    (RetentionPolicy(keep_last=2), [(10, GOOD), (20, BAD), (30, GOOD)], [20]),
    (RetentionPolicy(keep_last=1), [(10, GOOD), (20, BAD), (30, BAD)], []),
    (RetentionPolicy(keep_last=1), [(10, BAD), (20, BAD)], []),
    (RetentionPolicy(keep_last=1), [(10, GOOD), (20, OPEN), (30, GOOD)], [10]),
    (RetentionPolicy(keep_last=1), [], []),
]


@pytest.mark.parametrize(("policy", "there", "goes"), CASES)
def test_which_checkpoints_are_deleted(
    policy: RetentionPolicy, there: list[tuple[int, CheckpointState]], goes: list[int]
) -> None:
    everything = [listed(commit, state, created=commit) for commit, state in there]
    assert sorted(id.commit for id in outdated(everything, policy, now=100.0)) == goes
    assert sorted(id.commit for id in outdated(everything[::-1], policy, now=100.0)) == goes


def test_a_later_timeline_is_newer_whatever_its_commit() -> None:
    there = [listed(50), listed(20, timeline=1)]
    assert outdated(there, RetentionPolicy(keep_last=1), 0.0) == [CheckpointId(0, 50)]


def test_unfinished_checkpoints_are_deleted_unless_they_may_be_in_progress(tmp_path: Path) -> None:
    store, policy = Store.open(str(tmp_path)), RetentionPolicy(keep_last=5, grace_s=60.0)
    old, busy, recent, newest, later = (CheckpointId(0, commit) for commit in (1, 2, 3, 4, 5))
    for id in (old, busy, recent, later):
        write(store, id, 0, 0, "w")
    save(store, newest)
    for id in (old, busy, later):
        for path in (tmp_path / id.folder).rglob("*"):
            os.utime(path, (0, 0))
    removal = clean_up(store, policy, now=0.0, busy=[busy])
    assert (removal.removed, removal.unfinished, removal.undeletable) == ((), (old,), ())
    assert [one.id for one in catalog(store)] == [later, newest, recent, busy]
    assert not (tmp_path / old.folder).exists()


def test_a_checkpoint_that_is_being_read_stays(tmp_path: Path) -> None:
    store = Store.open(str(tmp_path))
    first, second = CheckpointId(0, 1), CheckpointId(0, 2)
    save(store, first)
    save(store, second)
    assert clean_up(store, RetentionPolicy(keep_last=1), 0.0, busy=[first]).removed == ()
    assert clean_up(store, RetentionPolicy(keep_last=1), 0.0).removed == (first,)
    assert assert_newest_is_whole(store) == second


def test_damage_inside_files_counts_only_in_a_deep_clean_up(tmp_path: Path) -> None:
    store = Store.open(str(tmp_path))
    first, second = CheckpointId(0, 1), CheckpointId(0, 2)
    save(store, first)
    manifest = save(store, second)
    part = manifest.stages[0].parts[0]
    path = tmp_path / second.stage(0) / f"p0000-{part.writer}-00000.distcp"
    data = bytearray(path.read_bytes())
    data[50] ^= 1
    path.write_bytes(data)
    assert clean_up(store, RetentionPolicy(keep_last=1), 0.0, deep=True).removed == ()
    assert {one.id for one in catalog(store)} == {first, second}


def test_a_clean_up_reads_no_more_checkpoints_when_many_are_kept_for_ever(tmp_path: Path, monkeypatch) -> None:
    store, read, inspect = Store.open(str(tmp_path)), [], catalogs.inspect
    for commit in (2, 3, 4, 6, 8, 10, 11):
        save(store, CheckpointId(0, commit))
    monkeypatch.setattr(retention, "MAX_COMPARED", 1)
    monkeypatch.setattr(
        catalogs, "inspect", lambda *given, **more: read.append(given[1].commit) or inspect(*given, **more)
    )
    assert clean_up(store, RetentionPolicy(keep_last=1, keep_every_n=2), 0.0).removed == (CheckpointId(0, 3),)
    assert sorted(read) == [3, 8, 10, 11]
    assert [one.id.commit for one in catalog(store)] == [11, 10, 8, 6, 4, 2]


def test_the_shipped_open_run_keeps_checkpoints_that_are_days_and_weeks_old() -> None:
    rules = load(str(RUN_CONFIGS / "open_8b.yaml")).checkpoint
    policy = RetentionPolicy(rules.keep_last, rules.keep_every_n, rules.keep_hours * 3600)
    step_s = 86  # as planned, with churn
    commits = range(rules.interval, 100_000, rules.interval)
    gone = outdated([listed(commit, created=commit * step_s) for commit in commits], policy, commits[-1] * step_s)
    days = [(commits[-1] - commit) * step_s / 86400 for commit in commits if CheckpointId(0, commit) not in gone]
    assert all(any(abs(age - wanted) < 1 for age in days) for wanted in range(28))
    assert len(days) <= 30
