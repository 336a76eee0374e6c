"""Which participant of a Ray cluster keeps which snapshot."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from actors.keeping.snapshot_choice import KeptSnapshot, SnapshotsKept, SnapshotSpread
from actors.keeping.snapshot_keeper import OwnState, SnapshotKeeper
from checkpoint.config import CheckpointConfig
from tests.worlds.runtime.numpy_model import base_spec

LARGE = 100 << 30


def file(stage, commit, timeline=0):
    return KeptSnapshot(stage, timeline, commit, 1000, f"{stage} {commit}".encode())


def disk(node, stage, *files, **changes):
    return replace(SnapshotsKept(node, stage, is_member=True, snapshots=files), **changes)


def spread(disks, stages=2, size=LARGE, **options):
    return SnapshotSpread(disks, [size] * stages, lambda place: place[0] == 0, **options)


@pytest.mark.parametrize(
    ("replicas", "size", "nodes"), [(1, LARGE, 2), (2, LARGE, 3), (5, LARGE, 3), (1, 500 << 20, 3), (1, 1 << 20, 4)]
)
def test_copies_are_spread_evenly_and_replicas_count(replicas, size, nodes):
    disks = {f"s{stage}r{r}": disk(f"{stage} {r}", stage) for stage in range(12) for r in range(replicas)}
    keepers = spread(disks, 12, size).keepers
    assert all(len(set(chosen)) == nodes for chosen in keepers)
    copies = Counter(peer for stage, chosen in enumerate(keepers) for peer in chosen if disks[peer].stage != stage)
    extra = max(0, nodes - replicas)
    assert copies.total() == 12 * extra and max(copies.values(), default=0) <= extra


@pytest.mark.parametrize("trouble", [{"node": "a"}, {"is_full": True}, {"is_leaving": True}, {"is_member": False}])
def test_a_participant_that_cannot_keep_a_copy_is_passed_over(trouble):
    disks = {"owner": disk("a", 0), "next": replace(disk("b", 1), **trouble), "last": disk("c", 2)}
    assert spread(disks, 3).keepers[0] == ["owner", "last"]


def test_all_copy_the_oldest_common_commit_and_keep_the_safe_one_meanwhile():
    own = [file(0, commit) for commit in range(2, 9)]
    disks = {
        "a": disk("a", 0, *own, file(1, 2)),
        "b": disk("b", 1, file(1, 2), file(1, 4), file(1, 5), file(0, 2)),
    }
    found = spread(disks)
    assert (found.safe, found.target) == ((0, 2), (0, 4))
    assert (found.to_copy("a"), found.to_copy("b")) == ([file(1, 4)], [file(0, 4)])
    assert found.to_keep(0, disks["a"].snapshots) == {file(0, 2), file(0, 4), file(0, 7), file(0, 8), file(1, 2)}
    assert found.known_copies().newest_common(8) == 5


def test_a_participant_that_has_not_heard_from_all_calls_no_commit_safe():
    disks = {"a": disk("a", 0, file(0, 2)), "b": disk("a", 1, file(1, 2))}
    assert spread(disks).safe == (0, 2)
    assert spread(disks, is_complete=False).safe == (-1, -1)


def test_a_snapshot_that_nobody_can_get_intact_does_not_hold_up_later_ones():
    disks = {
        "a": disk("a", 0, file(0, 2), file(0, 4)),
        "b": disk("b", 1, file(1, 2), file(1, 4), unusable=(file(0, 2),)),
    }
    assert spread(disks).target == (0, 4)


def test_the_newest_snapshot_of_a_leaving_stage_goes_even_to_a_newcomer_although_no_other_stage_has_it():
    disks = {"a": disk("a", 0, file(0, 7), is_leaving=True), "new": disk("b", 0, is_member=False)}
    assert spread(disks).to_copy("new") == [file(0, 7)]


def test_a_rollback_deletes_what_it_gives_up_but_not_what_a_later_one_has_written():
    keeper = SnapshotKeeper("me", "a", [LARGE] * 2, lambda commit: int(commit > 4))
    files = [file(1, 4), file(1, 6), file(1, 5, timeline=2)]
    assert keeper.plan(0.0, OwnState(stage=0, is_member=True, timeline=1, step=4), files).delete == [file(1, 6)]


def test_a_replica_that_never_finishes_its_snapshot_is_passed_over():
    keeper = SnapshotKeeper("me", "a", [LARGE], lambda commit: 0)
    state = OwnState(stage=0, is_member=True, step=4, held_commit=4, saving=[(0, 4)])
    keeper.peer_up("other")
    keeper.received("other", disk("b", 0, file(0, 2), file(0, 4)))
    for now, safe in [(0.0, 2), (keeper.hung_s - 1, 2), (keeper.hung_s, 4)]:
        keeper.plan(now, state, [file(0, 2)])
        assert keeper.spread.safe == (0, safe)


def test_nothing_is_announced_when_a_commit_only_becomes_safe():
    keeper = SnapshotKeeper("me", "a", [LARGE] * 2, lambda commit: 0)
    state = OwnState(stage=0, is_member=True, step=4, held_commit=4)
    files = [file(0, 2), file(1, 2), file(0, 4), file(1, 4)]
    keeper.peer_up("other")
    keeper.received("other", disk("b", 1, *files[:2], file(1, 4)))
    assert len(keeper.plan(0.0, state, files).messages) == 1
    keeper.received("other", disk("b", 1, *files))
    plan = keeper.plan(1.0, state, files)
    assert (plan.messages, plan.delete) == ([], files[:2])


@pytest.mark.parametrize(
    ("share", "rules", "copies"),
    [
        (1.0, {}, True),
        (0.5, {"unset": ["layout.max_model_share"]}, True),
        (0.5, {}, False),
        (1.0, {"trustees": ["a", "b"]}, False),
    ],
)
def test_no_stage_is_shown_to_others_where_the_user_limits_who_sees_it(share, rules, copies):
    spec = base_spec(2, 1)
    spec = replace(spec, layout=replace(spec.layout, max_model_share=share), checkpoint=CheckpointConfig(**rules))
    assert not spec.copies_snapshots
    assert replace(spec, is_supervised=True).copies_snapshots == copies
