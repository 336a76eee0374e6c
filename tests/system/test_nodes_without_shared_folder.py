"""A run on Ray nodes that do not see the driver's folder keeps its model, and outlives the head."""

from __future__ import annotations

import json
import os
import shutil
import subprocess

import pytest
from safetensors import safe_open

from benchmarks.testbed.nodes import ray_nodes
from tests.system.conftest import HANGS_S, committed_steps, wait_for
from tests.system.fork_server import FORKED
from tests.system.runs import EXACT, good

pytestmark = [pytest.mark.system, pytest.mark.skipif(os.geteuid() != 0, reason="mount namespaces need root")]

STEPS = 24
PACED = ["emulate.tokens_per_s=1000", "emulate.allow=true"]


def tessera(cluster, log, *arguments):
    with log.open("w") as output:
        command = [*FORKED, "-m", "orchestrator", *map(str, arguments)]
        return subprocess.Popen(command, env=cluster.environment, stdout=output, stderr=subprocess.STDOUT)


def assert_ends_well(command, log):
    assert command.wait(HANGS_S) == 0, log.read_text()
    return log.read_text()


def losses(output, run_id):
    return {step["step"]: step["loss"] for step in committed_steps(output, run_id) if step["loss"] is not None}


def kept(node):
    """The checkpoints of which a node has a manifest."""
    return {path.parent.name for path in node.disk.glob("state/tessera/checkpoints/*/*/t*/manifest.json")}


@pytest.mark.parametrize("nodes_come_late", [False, pytest.param(True, marks=pytest.mark.large)])
def test_after_the_head_and_its_disk_are_lost_the_same_line_continues_and_delivers_the_model(tmp_path, nodes_come_late):
    output = tmp_path / "output"
    log = tmp_path / "log"
    settings = [*EXACT, f"train.steps={STEPS}", f"telemetry.output={output}"]
    with ray_nodes(tmp_path / "cluster", private=[output]) as cluster:
        nodes = [cluster.add(wait=False), cluster.add()]
        line = ["train", *settings, f"ray.address={cluster.address}", "ray.cpus_per_shard=1", "layout.stages=2"]
        line += ["layout.replicas=1", "layout.max_model_share=1", "checkpoint.interval=4", *PACED]
        first = tessera(cluster, tmp_path / "first", *line)
        try:
            wait_for(lambda: any(output.glob("models/*/t*/manifest.json")), "a checkpoint at the driver", of=first)
        finally:
            first.kill()
            first.wait()
        cluster.kill_head()
        cluster.start_head()
        newest = int(max(kept(nodes[0]) | kept(nodes[1]))[-10:])
        assert newest < STEPS
        shutil.rmtree(output)

        survivor = max(nodes, key=lambda node: max(kept(node)))  # it has a copy of the other node's stage
        if nodes_come_late:
            second = tessera(cluster, log, *line)
            wait_for(lambda: "waiting for" in log.read_text(), "the wait for nodes", of=second)
        nodes = [cluster.add(wait=False), cluster.add(disk_of=survivor)]
        said = assert_ends_well(second if nodes_come_late else tessera(cluster, log, *line), log)
        assert f"The nodes had step {newest} " in said
        [store] = (output / "models").iterdir()
        assert good(store)[0] == f"t0001-c{STEPS:010d}" and len(good(store)) == 3
        assert not (store / ".nodes").exists() and not any(map(kept, nodes))
        assert not any(any(node.path(output).glob("models/*")) for node in nodes), "no private folder of that name"

        [report] = output.glob("*/report.json")
        trained = losses(output, report.parent.name)
        assert_ends_well(tessera(cluster, log, "reference", *settings, "run_id=reference"), log)
        expected = losses(output, "reference-reference")
        assert trained == pytest.approx({step: expected[step] for step in range(newest, STEPS)}, rel=1e-5)
        assert_ends_well(tessera(cluster, log, "export", store, tmp_path / "model"), log)
    with safe_open(tmp_path / "model" / "model.safetensors", "np") as weights:
        width = json.loads((tmp_path / "model" / "config.json").read_text())["hidden_size"]
        assert weights.get_tensor("model.norm.weight").shape == (width,)


def test_a_stop_without_a_driver_delivers_its_checkpoint_and_another_layout_resumes_from_that_folder(tmp_path):
    private = tmp_path / "private"
    output = tmp_path / "output"
    log = tmp_path / "log"
    with ray_nodes(tmp_path / "cluster", private=[private]) as cluster:
        cluster.add(wait=False)
        cluster.add()
        settings = [*EXACT, f"telemetry.output={output}"]
        line = [
            "train",
            *settings,
            f"ray.address={cluster.address}",
            "ray.cpus_per_shard=1",
            "checkpoint.interval=9999",
        ]
        endless = ["run_id=first", "train.steps=9999", "layout.stages=2", "layout.replicas=1"]
        first = tessera(cluster, tmp_path / "first", *line, *endless, *PACED, f"checkpoint.url={private}/kept")
        try:
            wait_for(lambda: len(losses(output, "first")) >= 2, "two steps", of=first)
        finally:
            first.kill()
            first.wait()
        said = assert_ends_well(tessera(cluster, log, "stop", "first"), log)
        [saved] = good(private / "kept")
        assert f"Model: {private}/kept/{saved}" in said and "lost" not in said

        steps = int(saved[-10:]) + 3
        line += ["run_id=second", f"train.steps={steps}", "layout.stages=1", "layout.replicas=2"]
        assert_ends_well(tessera(cluster, log, *line, f"checkpoint.resume={private}/kept"), log)
        [store] = (output / "models").iterdir()
        assert good(store) == [f"t0001-c{steps:010d}"] and not (store / ".nodes").exists()
        assert_ends_well(tessera(cluster, log, "reference", *settings, f"train.steps={steps}", "run_id=reference"), log)
        expected = losses(output, "reference-reference")
        assert losses(output, "second") == pytest.approx({at: expected[at] for at in range(steps - 3, steps)}, rel=1e-5)
        wait_for(lambda: not any(map(kept, cluster.nodes)), "the deletion of the first run's copies")
