"""Ray nodes without a shared folder keep each other's snapshots, so a lost stage needs no checkpoint."""

from __future__ import annotations

import os

import pytest

from benchmarks.testbed.nodes import ray_nodes
from tests.system.node_runs import actors_on, node_run

pytestmark = [pytest.mark.system, pytest.mark.skipif(os.geteuid() != 0, reason="mount namespaces need root")]


def snapshots(node):
    """Return stage -> the newest commit on a node's disk."""
    names = (path.stem.split("-") for path in node.disk.glob("state/**/stage-*.state"))
    return dict(sorted((int(name[1]), int(name[-1])) for name in names))


def test_a_newcomer_takes_a_lost_stage_from_the_other_node_and_nothing_is_left(tmp_path):
    output = tmp_path / "out"
    with ray_nodes(tmp_path / "cluster", private=[output]) as cluster:
        survivor, victim = cluster.add(), cluster.add()
        with node_run(cluster, output, "layout.stages=2", "layout.replicas=1", "checkpoint.interval=10000") as run:
            run.trains_with(2)
            actors = actors_on(survivor)
            spare = cluster.add()
            run.wait(lambda: sum(commit > 0 for commit in snapshots(survivor).values()) == 2, "both stages on one node")
            copied = min(snapshots(survivor).values())
            before = run.trains_with(2)
            victim.kill()
            run.wait(lambda: run.trains_with(2) != before, "the newcomer's work")
            run.wait(lambda: len(snapshots(spare)) == 2, "the newcomer's copy of the other stage")

            assert actors_on(survivor) == actors
            assert not run.events("RunRestarted")
            assert all(event["commit"] >= copied for event in run.events("RolledBack"))
            assert min(event["commit"] for event in run.events("SnapshotRestored")) >= copied
            run.stop_and_compare()
            assert not snapshots(survivor) and not snapshots(spare)
