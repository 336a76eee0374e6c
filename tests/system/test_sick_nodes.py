"""A Ray node whose disk really is full is replaced, and no step is lost."""

from __future__ import annotations

import errno
import os
import subprocess
from pathlib import Path

import pytest

from benchmarks.testbed.nodes import ray_nodes
from tests.system.node_runs import node_run

pytestmark = [pytest.mark.system, pytest.mark.skipif(os.geteuid() != 0, reason="mount namespaces need root")]


def small_disk(node):
    """Put the node's state on a small file system that ends with the node, and return where this process finds it."""
    pid = node.processes()[0].pid
    assert os.readlink(f"/proc/{pid}/ns/mnt") != os.readlink("/proc/self/ns/mnt")
    state = node.disk / "state"
    state.mkdir(exist_ok=True)
    mount = ["mount", "-t", "tmpfs", "-o", "size=32m", "none", state]
    subprocess.run(["nsenter", f"--target={pid}", "--mount", *mount], check=True)
    return Path(f"/proc/{pid}/root{state}")


def fill(disk):
    """Take all room that is free now."""
    with (disk / "filler").open("ab", buffering=0) as file, pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        while True:
            file.write(bytes(1 << 20))


def test_the_only_replica_of_a_stage_moves_off_a_full_disk(tmp_path):
    output = tmp_path / "out"
    with ray_nodes(tmp_path / "cluster", private=[output]) as cluster:
        nodes = [cluster.add() for _ in range(2)]
        disk = small_disk(nodes[1])
        with node_run(cluster, output, "layout.stages=2", "layout.replicas=1") as run:
            founders = run.trains_with(2)
            run.wait(lambda: fill(disk) or run.events("NodeSick"), "the driver's verdict")
            [sick] = run.events("NodeSick")[0]["participants"]
            assert run.trains_with(2) == founders
            cluster.add()
            run.wait(lambda: fill(disk) or run.events("ParticipantLeft"), "the handover")
            assert len(run.trains_with(2, without=[sick]) & founders) == 1
            assert run.events("StateFetched")[0]["providers"] == [sick]
            assert run.stop_and_compare()["totals"]["steps_lost"] == 0
            assert not run.events("RunRestarted")
