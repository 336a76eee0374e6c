"""Runs that are ended from outside leave a report and no processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from orchestrator.run.local.local_cluster import has_this_project
from tests.system.conftest import HANGS_S, PACED, ROOT, Cluster, committed, wait_for
from tests.system.fork_server import FORKED

LONG = ["layout.stages=2", "layout.replicas=1", "train.steps=100000", "train.validate_every=0", *PACED]
"""On a busy machine, too."""

pytestmark = pytest.mark.system


def start_training(cluster: Cluster, run_id: str) -> tuple[subprocess.Popen[str], list[int], list[int]]:
    """Start a long run; return it with the processes of its mesh and shard actors once it trains."""
    before = set(cluster.processes("ray::MeshActor")) | set(cluster.processes("ray::ShardActor"))
    before_steps = committed(cluster.output, run_id)
    process = cluster.start("simulate", *LONG, run_id=run_id)
    trains = lambda: 2 <= committed(cluster.output, run_id) != before_steps  # noqa: E731
    wait_for(trains, "the first steps", of=process)
    meshes = [pid for pid in cluster.processes("ray::MeshActor") if pid not in before]
    shards = [pid for pid in cluster.processes("ray::ShardActor") if pid not in before]
    assert len(meshes) == len(shards) == 2
    return process, meshes, shards


END = """
import sys, ray
from ray.util import list_named_actors
ray.init(address=sys.argv[1], namespace="tessera", log_to_driver=False, logging_level="ERROR")
for entry in list_named_actors(all_namespaces=True):
    if entry["name"].startswith(f"tessera/{sys.argv[2]}/") and entry["name"].count("/") == 3:
        ray.kill(ray.get_actor(entry["name"]), no_restart=True)
"""


def assert_all_gone(pids: list[int]) -> None:
    wait_for(lambda: not any(Path(f"/proc/{pid}/stat").exists() for pid in pids), f"the end of {pids}")


def test_a_run_restarts_under_its_name_after_a_crash_and_can_be_stopped_without_a_driver(cluster: Cluster) -> None:
    """The first run leaves its files behind. The driver of the second one is killed; `tessera stop` ends the run."""
    assert has_this_project(cluster.address) and not has_this_project("127.0.0.1:1")
    run_id = "again"
    process, meshes, shards = start_training(cluster, run_id)
    process.kill()
    process.wait()
    for pid in meshes:
        os.kill(pid, signal.SIGSTOP)  # so that no process can clean up
    command = [*FORKED, "-c", END, cluster.address, run_id]
    subprocess.run(command, cwd=ROOT, check=True, timeout=HANGS_S)
    assert_all_gone([*meshes, *shards])
    process, meshes, shards = start_training(cluster, run_id)
    process.kill()
    process.wait()
    command = [sys.executable, "-m", "orchestrator", "stop", run_id, "--address", cluster.address]
    stopped = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=HANGS_S, check=False)
    assert stopped.returncode == 0, stopped.stderr
    assert_all_gone([*meshes, *shards])
