"""The cluster of several nodes on which other tests and `scripts/bench nodes` rely."""

from __future__ import annotations

import json
import os
import subprocess

import psutil
import pytest

from benchmarks.testbed.nodes import ray_nodes
from tests.system.conftest import HANGS_S, wait_for
from tests.system.fork_server import FORKED

pytestmark = [pytest.mark.system, pytest.mark.skipif(os.geteuid() != 0, reason="mount namespaces need root")]

VISIT = """
import json, os, pathlib, sys, ray
ray.init(sys.argv[1], namespace="test", log_to_driver=False, logging_level="ERROR")

@ray.remote(num_cpus=1, lifetime="detached")
class Visitor:
    def visit(self, folder):
        found = os.listdir(folder)
        node = ray.get_runtime_context().get_node_id()
        pathlib.Path(folder, node).touch()
        return node, {"found": found, "pid": os.getpid(), "state": os.environ["XDG_STATE_HOME"]}

visitors = [Visitor.remote() for _ in range(int(sys.argv[3]))]
print(json.dumps(dict(ray.get([visitor.visit.remote(sys.argv[2]) for visitor in visitors]))))
"""


def visit(cluster, folder, nodes):
    command = [*FORKED, "-c", VISIT, cluster.address, str(folder), str(nodes)]
    output = subprocess.check_output(command, env=cluster.environment, text=True, timeout=HANGS_S)
    return json.loads(output[output.index("{") :])


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_nodes_have_disks_of_their_own_and_signals_reach_their_workers(tmp_path):
    data = tmp_path / "data"
    with ray_nodes(tmp_path / "cluster", private=[data]) as cluster:
        first, second = cluster.add(wait=False), cluster.add(labels={"zone": "b"})
        seen = visit(cluster, data, 2)
        assert [seen[node.id]["found"] for node in (first, second)] == [[], []]
        assert seen[first.id]["state"] != seen[second.id]["state"]
        assert os.listdir(data) == [] and os.listdir(first.path(data)) == [first.id]

        worker = psutil.Process(seen[first.id]["pid"])
        first.freeze()
        wait_for(lambda: worker.status() == psutil.STATUS_STOPPED, "the frozen worker")
        first.thaw()
        wait_for(lambda: worker.status() != psutil.STATUS_STOPPED, "the thawed worker")
        first.kill()
        wait_for(lambda: has_ended(worker), "the worker's end")
        second.drain(60)
        assert cluster.nodes == [second]

        cluster.kill_head()
        cluster.start_head()
        again = cluster.add(disk_of=first)
        assert visit(cluster, data, 1)[again.id]["found"] == [first.id]
        processes = [*cluster.head.processes(), *again.processes()]
    wait_for(lambda: all(map(has_ended, processes)), "the end of all processes")
