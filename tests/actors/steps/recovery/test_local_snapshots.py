"""States on its disk and in the checkpoint store: when they are written, read, and dropped."""

from __future__ import annotations

from typing import Any

import pytest

from actors.steps.consensus.decision import UnusableCheckpoint
from actors.steps.recovery.local_snapshots import LocalSnapshots
from actors.steps.shared.effects import DeleteSnapshot, FetchCheckpoint, LoadSnapshot, SaveSnapshot
from actors.steps.shared.events import CheckpointUnusable, SnapshotsListed, StateRestored
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.step_state import StepContext
from tests.actors.steps.support.parts import STEP, clear, context, notes, wanted

RETURNED = {"rollbacks": ((17, 2),)}
"""The run returned from step 17 to commit 2: commits 3 to 17 of timeline 0 are abandoned."""


def local_snapshots(held: int = -1, **changes: Any) -> tuple[StepContext, LocalSnapshots]:
    one = context("s0a", **changes)
    one.held.commit = held
    return one, LocalSnapshots(one)


@pytest.mark.parametrize(
    ("every", "first", "written"),
    [
        (3, 0, [0, 3, 6, 9]),
        (4, 0, [0, 4, 8]),
        (3, 5, [5, 6, 9]),  # the commit that the run begins with, too
        (0, 0, []),
        (1, 0, list(range(10))),
    ],
)
def test_a_snapshot_is_written_at_its_interval(every: int, first: int, written: list[int]) -> None:
    one, made = local_snapshots(snapshot_interval=every, first_commit=first)
    for commit in range(first, 10):
        one.held.commit = commit
        made.parameters_ready()
        made.parameters_ready()
    assert wanted(one, SaveSnapshot) == [SaveSnapshot(0, commit) for commit in written]


def test_a_snapshot_is_written_once_with_the_timeline_of_its_commit() -> None:
    one, made = local_snapshots(decided=RETURNED, snapshot_interval=1)
    one.saved.snapshots = frozenset({(0, 2), (0, 4)})
    for commit in (1, 2, 3, 4):
        one.held.commit = commit
        made.parameters_ready()
    assert wanted(one, SaveSnapshot) == [SaveSnapshot(0, 1), SaveSnapshot(1, 3), SaveSnapshot(1, 4)], (
        "4 of timeline 0 does not count"
    )


def test_the_state_that_the_step_needs_is_restored() -> None:
    one, made = local_snapshots()
    one.saved.snapshots = frozenset({(0, STEP), (0, 2)})
    assert made.restore()
    assert wanted(one, LoadSnapshot) == [LoadSnapshot(0, STEP)]
    assert one.held.restoring and one.timeouts.next_deadline() == 12.0
    assert made.restore()
    assert len(wanted(one, LoadSnapshot)) == 1, "it is on its way"
    made.restored(StateRestored(STEP, "hash"))
    assert (one.held.commit, one.held.parameter_hash, one.held.restoring) == (STEP, "hash", False)
    assert one.timeouts.next_deadline() is None and notes(one) == ["restored"]


@pytest.mark.parametrize(
    ("kept", "decided"),
    [
        ({(0, 2), (0, 4)}, {}),
        ({(0, STEP)}, RETURNED),  # of the abandoned timeline
        ({(0, 0)}, {"step": 0}),  # commit 0 is what every shard begins with
        (set(), {}),
        ({(0, 4)}, {"resumed_from": (0, 4)}),  # a checkpoint of another commit
    ],
)
def test_no_other_state_is_restored(kept: set[tuple[int, int]], decided: dict[str, Any]) -> None:
    one, made = local_snapshots(decided=decided)
    one.saved.snapshots = frozenset(kept)
    assert not made.restore()
    assert one.out == [] and not one.held.restoring and one.timeouts.next_deadline() is None


def test_a_state_of_the_newest_timeline_is_restored_as_such() -> None:
    one, made = local_snapshots(decided=RETURNED)
    one.saved.snapshots = frozenset({(0, STEP), (1, STEP)})
    assert made.restore()
    assert wanted(one, LoadSnapshot) == [LoadSnapshot(1, STEP)]


@pytest.mark.parametrize(
    ("setup", "source", "fetched"),
    [
        (
            {"first_commit": STEP, "resumed_timeline": 2},
            (-1, -1),
            FetchCheckpoint(2, STEP, True),
        ),  # the run begins with it
        (
            {"first_commit": 1, "resumed_timeline": 2},
            (4, STEP),
            FetchCheckpoint(4, STEP, False),
        ),  # the run returned to it
        ({"first_commit": 1, "resumed_timeline": 2}, (-1, -1), None),
        ({"first_commit": STEP, "resumed_timeline": -1}, (-1, -1), None),
        ({"first_commit": STEP, "resumed_timeline": 0}, (4, 2), FetchCheckpoint(0, STEP, True)),
    ],
)
def test_a_state_that_is_not_on_disk_comes_from_the_checkpoint_of_the_step(
    setup: dict[str, int], source: tuple[int, int], fetched: FetchCheckpoint | None
) -> None:
    one, made = local_snapshots(decided={"resumed_from": source}, checkpoint_interval=3, **setup)
    assert made.restore() is (fetched is not None)
    assert wanted(one, FetchCheckpoint) == ([fetched] if fetched else [])


def test_the_disk_is_preferred_to_the_store() -> None:
    one, made = local_snapshots(first_commit=STEP, resumed_timeline=2)
    one.saved.snapshots = frozenset({(0, STEP)})
    assert made.restore()
    assert wanted(one, FetchCheckpoint) == [] and len(wanted(one, LoadSnapshot)) == 1


def test_loading_from_the_store_may_take_180_shortest_timeouts() -> None:
    """360 s at two seconds."""
    one, made = local_snapshots(first_commit=STEP, resumed_timeline=2)
    one.now = 10.0
    made.restore()
    assert one.timeouts.next_deadline() == 370.0
    made.restored(StateRestored(STEP, "hash"))
    assert one.timeouts.next_deadline() is None and one.held.commit == STEP


def test_an_unusable_checkpoint_is_not_tried_again_and_is_reported() -> None:
    one, made = local_snapshots(first_commit=STEP, resumed_timeline=2)
    made.restore()
    made.fetch_failed(CheckpointUnusable(2, STEP, "x" * 500))
    assert one.saved.unusable_checkpoints == {(2, STEP): UnusableCheckpoint("x" * 400)}
    assert not one.held.restoring and one.timeouts.next_deadline() is None and notes(one) == ["damaged"]
    clear(one)
    assert not made.restore()
    assert one.out == []


def test_an_unexpected_state_from_disk_is_not_held() -> None:
    one, made = local_snapshots()
    made.restored(StateRestored(STEP, "hash"))
    assert (one.held.commit, one.held.parameter_hash) == (-1, "parameters") and notes(one) == []


def test_a_state_that_cannot_be_read_from_disk_comes_from_elsewhere() -> None:
    one, made = local_snapshots()
    one.saved.snapshots = frozenset({(0, STEP), (0, 2)})
    made.restore()
    made.listed(SnapshotsListed(frozenset({(0, STEP)})))
    assert one.held.restoring, "it is there still"
    made.listed(SnapshotsListed(frozenset({(0, 2)})))
    assert not one.held.restoring and one.timeouts.next_deadline() is None
    assert one.saved.snapshots == {(0, 2)}


@pytest.mark.parametrize("stored", [False, True], ids=["snapshot", "checkpoint"])
def test_after_a_state_that_could_not_be_loaded_the_shards_hold_no_commit(stored: bool) -> None:
    """A part of it may have replaced the values of commit 0, with which the shards were built."""
    one, made = local_snapshots(held=0, first_commit=STEP if stored else 0, resumed_timeline=0 if stored else -1)
    one.saved.snapshots = frozenset() if stored else frozenset({(0, STEP)})
    assert made.restore()
    assert one.held.commit == -1
    if stored:
        made.fetch_failed(CheckpointUnusable(0, STEP, "torn"))
    else:
        made.listed(SnapshotsListed(frozenset()))
    assert (one.held.commit, one.held.restoring) == (-1, False)


def test_loading_from_the_store_does_not_depend_on_the_disk() -> None:
    one, made = local_snapshots(first_commit=STEP, resumed_timeline=2)
    made.restore()
    made.listed(SnapshotsListed(frozenset()))
    assert one.held.restoring and one.timeouts.next_deadline() == 360.0


def test_loading_from_a_replica_does_not_depend_on_the_disk() -> None:
    one, made = local_snapshots()
    one.timeouts.start(0.0, ("load",), "load", "")
    made.listed(SnapshotsListed(frozenset()))
    assert one.timeouts.is_running(("load",))


def test_snapshots_of_abandoned_timelines_are_deleted_once() -> None:
    """A timeline that is not known here yet may count."""
    one, made = local_snapshots(decided=RETURNED)
    made.listed(SnapshotsListed(frozenset({(0, 1), (0, 2), (0, 3), (0, 9), (1, 3), (1, 2), (2, 9)})))
    assert wanted(one, DeleteSnapshot) == [DeleteSnapshot(0, 3), DeleteSnapshot(0, 9), DeleteSnapshot(1, 2)]
    made.tidy()
    made.listed(SnapshotsListed(one.saved.snapshots))
    assert len(wanted(one, DeleteSnapshot)) == 3


def test_rebuilt_shards_save_a_snapshot_again() -> None:
    one, made = local_snapshots(held=STEP, snapshot_interval=3)
    made.parameters_ready()
    made.restore()
    made.shards_lost()
    made.parameters_ready()
    assert wanted(one, SaveSnapshot) == [SaveSnapshot(0, STEP)] * 2
    other, fetching = local_snapshots(first_commit=STEP, resumed_timeline=2)
    fetching.restore()
    fetching.shards_lost()
    assert not other.held.restoring and other.timeouts.next_deadline() is None


def test_snapshots_of_another_stage_are_not_restored() -> None:
    one, made = local_snapshots()
    one.saved.snapshots = frozenset({(0, STEP)})
    made.restore()
    made.decided(DecisionChange(one.decision, one.view, one.decision, stage_changed=True))
    assert one.saved.snapshots == frozenset() and not one.held.restoring
    assert not made.restore()
