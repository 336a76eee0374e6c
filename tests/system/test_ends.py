"""Runs that are ended from outside leave a report and no processes."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from orchestrator.run.local.local_cluster import has_this_project
from tests.system.conftest import HANGS_S, PACED, ROOT, Cluster, committed, committed_steps, wait_for
from tests.system.fork_server import FORKED
from tests.system.runs import EXACT, good
from tests.system.startup import without_linux

LONG = ["layout.stages=2", "layout.replicas=1", "train.steps=100000", "train.validate_every=0", *PACED]
"""On a busy machine, too."""

pytestmark = pytest.mark.system


def start_training(cluster: Cluster, run_id: str) -> tuple[subprocess.Popen[str], list[int], list[int]]:
    """Start a long run; return it with the processes of its mesh and shard actors once it trains."""
    before = set(cluster.processes("ray::MeshActor")) | set(cluster.processes("ray::ShardActor"))
    before_steps = committed(cluster.output, run_id)
    process = cluster.start("simulate", *LONG, run_id=run_id, forked=False)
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


def test_a_run_with_a_guest_is_stopped_at_its_last_commit_and_continued_by_the_same_command(
    cluster: Cluster, tmp_path: Path
) -> None:
    same = [*EXACT, "layout.stages=2", "layout.replicas=1", "train.validate_every=0"]
    saving = ["checkpoint.interval=10", "checkpoint.keep_last=1000"]
    settings = [*same, *saving, "train.steps=100000", "emulate.allow=true", "emulate.tokens_per_s=1000"]

    def tessera(*arguments: str) -> str:
        command = [*FORKED, "-m", "orchestrator", *arguments, "--address", cluster.address]
        return subprocess.check_output(command, cwd=ROOT, text=True, timeout=HANGS_S)

    def model(output: str) -> tuple[Path, int]:
        found = re.search(r"^Model: (\S+) \(step (\d+), ", output, re.MULTILINE)
        assert found, output
        return Path(found[1]), int(found[2])

    owner = cluster.start("simulate", *settings, run_id="hosted")
    wait_for(lambda: committed(cluster.output, "hosted") > 0, "the first step", of=owner)
    here = [f"telemetry.output={tmp_path}", "telemetry.wandb=disabled", f"ray.address={cluster.address}"]
    (refused := tmp_path / without_linux.FOLDER).mkdir()  # the guest has what a Mac has
    guest = subprocess.Popen(
        [sys.executable, "-m", "orchestrator", "join", tessera("ticket", "hosted").split()[2], *here],
        cwd=ROOT,
        env={**os.environ, "XDG_STATE_HOME": str(tmp_path), "PYTHONPATH": f"{os.environ['PYTHONPATH']}:{refused}"},
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    cluster.started.append(guest)
    with_guest = lambda: sum(len(step["counted"]) == 3 for step in committed_steps(cluster.output, "hosted"))  # noqa: E731
    wait_for(lambda: with_guest() >= 40, "forty steps with the guest", of=guest)
    asked = lambda: "".join(file.read_text() for file in refused.iterdir())  # noqa: E731
    assert "actors.shards.priority" in asked(), "/proc is hidden from the shard"
    wait_for(lambda: "actors.participant." in asked(), "the control process to miss /proc", of=guest)
    path, last = model(tessera("stop", "hosted"))
    assert model(owner.communicate(timeout=HANGS_S)[0]) == (path, last)
    assert f"The run's owner has a checkpoint of step {last}." in guest.communicate(timeout=HANGS_S)[0]
    before = committed_steps(cluster.output, "hosted")
    assert last == before[-1]["commit"]
    assert good(path.parent)[::-1] == [f"t0000-c{commit:010}" for commit in sorted({*range(10, last, 10), last})]

    owner = cluster.start("simulate", *settings, run_id="continued")
    wait_for(lambda: committed(cluster.output, "continued") >= 3, "three more steps", of=owner)
    owner.send_signal(signal.SIGINT)
    later, end = model(owner.communicate(timeout=HANGS_S)[0])
    after = committed_steps(cluster.output, "continued")
    assert (later.parent, after[0]["step"], after[-1]["commit"]) == (path.parent, last, end)
    whole = cluster.reference(*same, f"train.steps={end}", run_id="uninterrupted")
    expected = [step["loss"] for step in whole["steps"][:end]]
    assert [step["loss"] for step in (*before, *after)] == pytest.approx(expected, abs=1e-4)
