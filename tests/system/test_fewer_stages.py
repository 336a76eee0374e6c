"""A run whose Ray cluster has too few nodes goes on in fewer stages, or keeps its nodes while it waits."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from benchmarks.testbed.nodes import ray_nodes
from tests.system.conftest import HANGS_S
from tests.system.node_runs import RUN, node_run

pytestmark = pytest.mark.system

FREE_CPUS = """
import json, sys, ray
from orchestrator.run.cluster.machines import machines
ray.init(sys.argv[1], logging_level="error")
print(json.dumps({machine.node_id: machine.free_cpus for machine in machines()}))
"""


def free_cpus(cluster):
    command = [sys.executable, "-c", FREE_CPUS, cluster.address]
    done = subprocess.run(command, env=cluster.environment, capture_output=True, text=True, timeout=HANGS_S, check=True)
    return json.loads(done.stdout.splitlines()[-1])


def test_a_run_shrinks_from_three_stages_to_two_and_returns(tmp_path):
    output = tmp_path / "out"
    with ray_nodes(tmp_path / "cluster") as cluster:
        nodes = [cluster.add() for _ in range(3)]
        settings = ["layout.stages=3", "layout.replicas=1", "layout.layers_per_stage=[1,2,1]", "checkpoint.interval=5"]
        with node_run(cluster, output, *settings) as run:
            run.wait(lambda: any(output.glob("models/*/t*/manifest.json")), "a checkpoint")
            nodes[1].kill()
            run.trains_with(2)
            assert run.events("FewerStages") == [{"stages": 2, "wanted": 3}]
            assert "in 2 stages instead of 3" in run.text
            assert "in 2 stages instead of 3" in run.tessera("status", RUN)

        # The driver is dead now, and the one that attaches has to know the way back.
        with node_run(cluster, output, *settings) as run:
            run.wait(lambda: run.events("DriverAttached"), "the new driver")
            cluster.add()
            run.trains_with(3)
            assert run.events("StagesRestored") == [{"stages": 3}]
            assert "instead of 3" not in run.tessera("status", RUN)
            shrunk, returned = run.events("RunRestarted")
            assert shrunk["commit"] >= 5
            assert returned["steps_lost"] == 0
            report = run.stop_and_compare()
            assert report["config"]["layout"]["layers_per_stage"] == [1, 2, 1]
            run.tessera("export", *output.glob("models/*"), tmp_path / "model")


def test_a_run_that_may_not_shrink_says_why_and_holds_its_nodes_while_it_waits(tmp_path):
    settings = ["layout.stages=2", "layout.replicas=1", "layout.max_replicas=1", "layout.max_model_share=0.6"]
    with ray_nodes(tmp_path / "cluster") as cluster:
        first = cluster.add()
        with node_run(cluster, tmp_path / "out", *settings) as run:
            run.wait(lambda: "layout.max_model_share=0.6 forbids a single stage" in run.text, "the reason")
            assert free_cpus(cluster)[first.id] == 0
            second = cluster.add()
            run.trains_with(2)

            second.kill()
            run.wait(lambda: len(run.events("StagesKept")) == 2, "the wait for a node")
            assert free_cpus(cluster)[first.id] == 0
            cluster.add()
            run.trains_with(2)
            assert not run.events("FewerStages")
            run.stop_and_compare()
