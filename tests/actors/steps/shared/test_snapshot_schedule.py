"""How often a run on a Ray cluster takes snapshots, by their cost and its losses."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import pytest

from actors.interface.spec import step_setup
from actors.steps.shared.known_copies import KnownCopies
from actors.steps.shared.save_costs import SaveCosts
from actors.steps.shared.snapshot_schedule import SnapshotSchedule
from checkpoint.config import CheckpointConfig
from tests.worlds.runtime.numpy_model import base_spec

SETUP = step_setup(base_spec(3, 1, local_snapshot_interval=10))
UNSET = CheckpointConfig(unset=["train.local_snapshot_interval"])
THREE_NODES = KnownCopies(nodes=3, replica_nodes=(1, 1, 1))
TINY = {"size": 1e6, "step_s": 1.0, "delay_s": 0.01, "duration_s": 0.1}
LARGE = {"size": 100e9, "step_s": 10.0, "delay_s": 8.0, "duration_s": 400.0}


def train(steps, size, step_s, delay_s, duration_s, *, copies=THREE_NODES, lost_at=(), rules=UNSET):
    """Lead a run. Return the commits with a snapshot, and the share of the time that those have taken."""
    setup = replace(SETUP, checkpoint=rules, stage_bytes=(int(size),) * 3)
    costs = SaveCosts()
    schedule = costs.snapshots = SnapshotSchedule(0.0)
    schedule.copies_changed(0.0, copies)
    now = 0.0
    saved = []
    for commit in range(1, steps + 1):
        now += step_s + (delay_s if commit - 1 in saved[-1:] else 0.0)
        if schedule.is_writing and now >= schedule.since + duration_s:
            schedule.copies_changed(schedule.since + duration_s, replace(copies, safe_commit=saved[-1]))
        is_wanted = schedule.is_wanted(setup, now, commit)
        costs.committed(now, 1, has_validated=False)
        if commit in lost_at:
            schedule.members_changed(now, 1)
        if is_wanted:
            schedule.begin(now, commit)
            saved.append(commit)
    return saved, len(saved) * delay_s / now


def gaps(commits):
    return [later - earlier for earlier, later in pairwise(commits)]


def test_a_snapshot_that_is_nearly_free_is_taken_at_almost_every_step():
    saved, share = train(200, **TINY)
    assert saved[0] <= 5 and len(saved) > 170 and max(gaps(saved)) <= 4
    assert share < 0.02


@pytest.mark.parametrize(
    "run", [LARGE, LARGE | {"delay_s": 100.0}, TINY | {"delay_s": 0.09}, TINY | {"delay_s": 3.0, "duration_s": 3.0}]
)
def test_snapshots_take_at_most_two_percent_while_nothing_is_lost(run):
    saved, share = train(3000, **run)
    assert len(saved) > 3 and share < 0.02


def test_losses_make_costly_snapshots_more_frequent_up_to_a_small_share_until_they_are_forgotten():
    costly = LARGE | {"delay_s": 40.0}
    calm, _ = train(1500, **costly)
    stormy, share = train(1500, **costly, lost_at=range(100, 1500, 100))
    assert len(stormy) > 2 * len(calm) and share <= 0.05
    calmed, _ = train(4000, **costly, lost_at=[100])
    assert gaps(calmed)[2] < gaps(calm)[-1] / 1.5 and gaps(calmed)[-1] == gaps(calm)[-1]


def test_a_stage_on_more_nodes_needs_fewer_snapshots():
    costly = LARGE | {"delay_s": 20.0, "duration_s": 20.0}
    alone, _ = train(1000, **costly, lost_at=[50])
    threefold, _ = train(1000, **costly, lost_at=[50], copies=KnownCopies(nodes=9, replica_nodes=(3, 3, 3)))
    assert len(alone) > 1.5 * len(threefold)


@pytest.mark.parametrize(
    "changes",
    [
        {"rules": CheckpointConfig()},
        {"copies": KnownCopies(nodes=1, replica_nodes=(1, 1, 1))},
        {"copies": KnownCopies(nodes=12, replica_nodes=(4, 4, 4))},
    ],
    ids=["set by the user", "one node", "many replicas"],
)
def test_no_snapshot_is_added_to_the_interval(changes):
    assert train(40, **TINY, **changes)[0] == [10, 20, 30, 40]


def test_a_stage_that_is_about_to_go_gets_snapshots_whatever_the_interval():
    ending = replace(THREE_NODES, replica_nodes=(1, 0, 1), has_ending_stage=True)
    assert train(6, **TINY, copies=ending, rules=CheckpointConfig())[0] == [2, 3, 4, 5, 6]


def test_a_snapshot_that_never_reaches_its_keepers_does_not_prevent_later_ones():
    saved, _ = train(200, **TINY | {"duration_s": 1e9})
    assert len(saved) > 3
