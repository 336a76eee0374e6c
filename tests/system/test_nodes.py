"""A run keeps training while the nodes of its Ray cluster come and go. Each loss equals the reference's."""

from __future__ import annotations

import pytest
import yaml

from benchmarks.testbed.nodes import ray_nodes
from tests.system.conftest import HANGS_S, ROOT
from tests.system.node_runs import TRAINING, actors_on, node_run

pytestmark = pytest.mark.system


def test_a_run_grows_from_one_replica_to_three_on_the_nodes_of_its_choice(tmp_path):
    settings = ["layout.stages=1", "layout.replicas=1", "layout.max_replicas=3", "ray.label_selector={pool: train}"]
    with ray_nodes(tmp_path / "cluster") as cluster:
        other = cluster.add(labels={"pool": "serve"})
        with node_run(cluster, tmp_path / "out", *settings) as run:
            run.wait(lambda: "waiting for room" in run.text, "the wait for a node")
            cluster.add(labels={"pool": "train"})
            first = run.trains_with(1)
            for _ in range(2):
                cluster.add(labels={"pool": "train"})
            assert first < run.trains_with(3)
            assert not any(other.id.startswith(event["node"][:6]) for event in run.events("NodeTaken"))
            assert run.stop_and_compare()["totals"]["steps_lost"] == 0
            assert not run.events("RunRestarted")


def test_replicas_go_on_when_nodes_die_one_by_one_and_a_new_node_is_taken(tmp_path):
    with ray_nodes(tmp_path / "cluster") as cluster:
        nodes = [cluster.add() for _ in range(3)]
        with node_run(cluster, tmp_path / "out", "layout.stages=1", "layout.replicas=3") as run:
            run.trains_with(3)
            nodes[0].kill()
            run.trains_with(2)
            run.wait(lambda: any(view["left"] for view in run.events("ViewChanged")), "a view without the dead voter")
            nodes[1].kill()  # half of the voters
            survivor = run.trains_with(1)
            cluster.add()
            assert survivor < run.trains_with(2)
            run.wait(lambda: len(run.events("NodeLost")) == 2, "Ray's word that both nodes are dead")
            run.trains_with(2)
            assert run.stop_and_compare()["totals"]["steps_lost"] == 0
            assert not run.events("RunRestarted")
            assert "no room yet for 1 of 3 participants" in run.text


def test_the_survivors_keep_their_processes_when_three_of_five_nodes_go_at_once(tmp_path):
    """One of the three is only frozen, and wakes up when the others have gone on without it."""
    training = [*TRAINING, "train.num_microbatches=5"]
    with ray_nodes(tmp_path / "cluster") as cluster:
        nodes = [cluster.add() for _ in range(5)]
        with node_run(cluster, tmp_path / "out", "layout.stages=1", "layout.replicas=5", training=training) as run:
            run.trains_with(5)
            before = actors_on(*nodes[3:])
            nodes[0].freeze()
            nodes[1].kill()
            nodes[2].kill()
            run.trains_with(2)
            nodes[0].thaw()
            commits = len(run.steps)
            run.wait(lambda: len(run.steps) > commits + 3, "further steps")
            assert actors_on(*nodes[3:]) == before
            assert run.events("GoingOnWithout")
            assert not run.events("RunRestarted")
            assert run.stop_and_compare()["totals"]["steps_lost"] == 0


def test_a_warning_loses_no_step_of_an_only_replica_with_two_ranks(tmp_path):
    settings = ["layout.stages=1", "layout.replicas=1", "local.tensor_parallel=2"]
    with ray_nodes(tmp_path / "cluster") as cluster:
        first = cluster.add(cpus=2)
        with node_run(cluster, tmp_path / "out", *settings) as run:
            drained = run.trains_with(1)
            second = cluster.add(cpus=2)
            first.drain(deadline_s=600)
            run.trains_with(1, without=drained)
            assert not run.events("RunRestarted"), "the successor has fetched the state"
            first.kill()

            second.terminate()  # now the cluster has no room for a successor
            run.wait(lambda: not second.is_running, "the end of the node")
            cluster.add(cpus=2)
            run.trains_with(1)
            assert [restart["steps_lost"] for restart in run.events("RunRestarted")] == [0]
            assert run.stop_and_compare()["totals"]["steps_lost"] == 0
            assert len({step["step"] for step in run.steps}) == len(run.steps)


def test_status_and_stop_reach_a_run_that_waits_for_its_first_node(tmp_path):
    settings = ["layout.stages=1", "layout.replicas=1", "layout.max_replicas=2"]
    with ray_nodes(tmp_path / "cluster") as cluster, node_run(cluster, tmp_path / "out", *settings) as run:
        run.wait(lambda: "waiting for room" in run.text, "the wait for a node")
        with pytest.raises(AssertionError, match="Its driver is waiting for room"):
            run.tessera("status")
        assert "has stopped" in run.tessera("stop")
        assert run.process.wait(HANGS_S) == 130


def test_rays_autoscaler_starts_the_nodes_that_a_job_asks_for(tmp_path):
    autoscaling = yaml.safe_load((ROOT / "cluster_configs/local.yaml").read_text())
    variables = {"RAY_FAKE_CLUSTER": "1", "AUTOSCALER_UPDATE_INTERVAL_S": "1"}
    project = tmp_path / "project"
    project.mkdir()
    (project / "run.yaml").write_text("layout: {stages: 1, replicas: 1, max_replicas: 2}\n")
    with (
        ray_nodes(tmp_path / "cluster", dashboard=True, variables=variables, autoscaling=autoscaling) as cluster,
        node_run(cluster, tmp_path / "out", "--config=run.yaml", project=project) as run,
    ):
        run.trains_with(2)
        assert len(run.events("NodeTaken")) == 1
        run.stop_and_compare()


def test_a_new_driver_repairs_what_has_died_without_one_and_the_run_finishes(tmp_path):
    """The lost node had half of the participants, so the run is paused when the driver attaches."""
    settings = ["layout.stages=1", "layout.replicas=2", "train.steps=40"]
    with ray_nodes(tmp_path / "cluster") as cluster:
        nodes = [cluster.add() for _ in range(2)]
        with node_run(cluster, tmp_path / "out", *settings) as run:
            run.trains_with(2)
        nodes[0].kill()
        cluster.add()
        with node_run(cluster, tmp_path / "out", *settings) as run:
            assert run.process.wait(HANGS_S) == 0
            assert run.events("DriverAttached")
            assert len(run.compare()["steps"]) == 40
