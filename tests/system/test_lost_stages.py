"""A stage's last replica goes with its Ray node. The others keep their processes, and the losses stay the same."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

import psutil
import pytest

from benchmarks.families.tiny_models import tiny_config
from benchmarks.testbed.nodes import ray_nodes
from tests.system.node_runs import TRAINING, actors_on, node_run

pytestmark = pytest.mark.system
TWO_STAGES = ["layout.stages=2", "layout.replicas=1"]


def rollbacks(run):
    """Return the step and the commit of each rollback. Every member reports it."""
    return sorted({(event["step"], event["commit"]) for event in run.events("RolledBack")})


def actors_of_survivor(node):
    actors = actors_on(node)
    assert sorted(actors.values()) == ["MeshActor", "ShardActor"]
    return actors


def stage_on(node):
    """Return the stage that a node's shard has last named in its log."""
    [shard] = (psutil.Process(pid) for pid, kind in actors_on(node).items() if kind == "ShardActor")
    [log] = {file.path for file in shard.open_files() if file.path.endswith(f"-{shard.pid}.out")}
    return int(re.findall(r"stage (\d+),", Path(log).read_text())[-1])


@pytest.mark.skipif(os.geteuid() != 0, reason="mount namespaces need root")
def test_the_survivor_stays_through_a_death_and_a_warning_without_a_shared_folder(tmp_path):
    output = tmp_path / "out"
    settings = [*TWO_STAGES, "checkpoint.interval=5", "train.local_snapshot_interval=0"]
    with ray_nodes(tmp_path / "cluster", private=[output]) as cluster:
        survivor, victim = cluster.add(), cluster.add()
        with node_run(cluster, output, *settings) as run:
            run.wait(lambda: any(output.glob("models/*/t*/manifest.json")), "a checkpoint")
            actors = actors_of_survivor(survivor)
            spare = cluster.add()
            run.wait(lambda: len(run.steps) % 5 == 2, "steps that no checkpoint has")
            victim.kill()
            run.wait(lambda: rollbacks(run), "the rollback")
            run.trains_with(2)
            [(step, commit)] = rollbacks(run)
            assert 5 <= commit <= step

            cluster.add()
            warned = run.trains_with(2)
            spare.drain(deadline_s=10)
            run.wait(lambda: run.events("ParticipantLeft"), "the departure")
            spare.kill()
            assert len(run.trains_with(2) & warned) == 1

            assert actors_on(survivor) == actors
            assert not run.events("RunRestarted")
            assert run.stop_and_compare()["totals"]["steps_lost"] == step - commit
            assert f"went back to the state before step {commit + 1}" in run.text
            assert "no step is lost" in run.text


def test_the_bias_of_a_mixture_returns_with_its_snapshot(tmp_path):
    config = tmp_path / "config.json"
    tiny_config("deepseek_v3", num_hidden_layers=4, first_k_dense_replace=1).to_json_file(config)
    training = [setting for setting in TRAINING if not setting.startswith("model.")]
    training += [f"model.config={config}", "model.dropout=false", "model.expert_balance=0.01"]
    output = tmp_path / "out"
    with ray_nodes(tmp_path / "cluster") as cluster:
        survivor, victim = cluster.add(), cluster.add()
        with node_run(cluster, output, *TWO_STAGES, "train.local_snapshot_interval=6", training=training) as run:
            run.trains_with(2)
            actors = actors_of_survivor(survivor)
            cluster.add()
            run.wait(lambda: len(run.steps) > 6 and len(run.steps) % 6 == 3, "steps that no snapshot has")
            victim.kill()
            run.wait(lambda: rollbacks(run), "the rollback")
            [(step, commit)] = rollbacks(run)
            assert 0 < commit < step
            run.wait(lambda: run.steps[-1]["step"] > step + 2, "new steps")
            assert actors_on(survivor) == actors
            report = run.stop_and_compare()
            assert report["totals"]["steps_lost"] == step - commit

    # A bias that is one step off sends other tokens to the experts.
    reference = json.loads((output / "x-reference" / "report.json").read_text())
    for trained, expected in zip(report["steps"], reference["steps"], strict=True):
        assert len(expected["metrics"]) == 3
        assert trained["metrics"] == pytest.approx(expected["metrics"], rel=1e-6)


def test_a_survivor_takes_the_lost_stage_in_the_processes_that_it_has(tmp_path):
    settings = ["layout.stages=2", "layout.replicas=2", "checkpoint.interval=5"]
    with ray_nodes(tmp_path / "cluster") as cluster:
        nodes = [cluster.add() for _ in range(4)]
        with node_run(cluster, tmp_path / "out", *settings) as run:
            run.trains_with(4)
            run.wait(lambda: any(run.output.glob("models/*/t*/manifest.json")), "a checkpoint")
            victims = [node for node in nodes if stage_on(node) == 1]
            survivors = [node for node in nodes if node not in victims]
            actors = [actors_of_survivor(node) for node in survivors]
            assert len(actors) == 2
            for victim in victims:
                victim.kill()
            # If the copy is of the newest commit, nothing is rolled back.
            run.wait(lambda: run.events("SnapshotRestored"), "the lost stage's state")
            run.trains_with(2)

            assert [event["stage"] for event in run.events("StageServed")] == [1]
            assert [actors_on(node) for node in survivors] == actors
            assert not run.events("RunRestarted")
            run.stop_and_compare()
