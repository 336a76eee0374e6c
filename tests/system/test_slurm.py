"""The shipped batch script in a real Slurm with two nodes that share a home folder."""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path

import pytest

from tests.offline_wandb import offline_losses
from tests.system.conftest import ROOT, committed, committed_steps, wait_for
from tests.system.runs import EXACT, good
from tests.system.slurm_cluster import ADDRESSES, SCRATCH, SlurmCluster, slurm_cluster, why_no_slurm

SCRIPT = "my-runs/slurm.sbatch"
SHARE = ["--cpus-per-task=2", "--mem=8G"]
MODEL = ["--config", "my-runs/cluster.yaml", *EXACT, "local.dtype=model", "train.validate_every=0", "run_id=lab"]
ENDLESS = [*MODEL, "train.steps=100000", "emulate.allow=true", "emulate.tokens_per_s=300", "telemetry.wandb=offline"]
ENDLESS += ["layout.replicas=1"]  # each node then has a stage without which there is no checkpoint

pytestmark = pytest.mark.system


@pytest.fixture
def slurm(tmp_path):
    if why := why_no_slurm():
        pytest.skip(why)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with slurm_cluster(tmp_path, {"PATH": path, "PYTHONPATH": str(ROOT), "CUDA_VISIBLE_DEVICES": ""}) as cluster:
        cluster.run("tessera", "init")
        yield cluster


def log(slurm: SlurmCluster, job: str) -> str:
    path = slurm.home / f"slurm-{job}.out"
    return path.read_text() if path.exists() else ""


def wait_while_alive(slurm: SlurmCluster, job: str, condition, what: str) -> None:
    def is_met():
        state = slurm.job(job)["JobState"]
        assert state in ("PENDING", "RUNNING", "COMPLETING") or condition(), f"{state}:\n{log(slurm, job)}"
        return condition()

    wait_for(is_met, what, every=0.5)


def train_on(slurm: SlurmCluster, job: str, attempt: int) -> None:
    """Wait until that attempt of a job has committed some steps."""

    def has_trained():
        attempts = log(slurm, job).split("· starting Ray\n")[1:]
        return len(attempts) > attempt and len(re.findall(r"^step \d+/", attempts[attempt], re.MULTILINE)) >= 3

    wait_while_alive(slurm, job, has_trained, f"steps of attempt {attempt}")


def wait_for_state(slurm: SlurmCluster, job: str, state: str) -> None:
    wait_while_alive(slurm, job, lambda: slurm.job(job)["JobState"] == state, state)


def participants(slurm: SlurmCluster) -> list[int]:
    return [sum(line.startswith("ray::MeshActor") for line in slurm.processes(node)) for node in ADDRESSES]


def in_job(slurm: SlurmCluster, job: str, *arguments: str, check: bool = True) -> str:
    """Run a command beside the job's driver, as the guide does."""
    return slurm.run(
        "srun", f"--jobid={job}", "--overlap", "--nodes=1", "--ntasks=1", "tessera", *arguments, check=check
    )


def stop(slurm: SlurmCluster, job: str) -> None:
    """The command may end with the job in which it runs, so only the job's state counts."""
    assert "Stopping run lab" in in_job(slurm, job, "stop", "lab", check=False)
    wait_for_state(slurm, job, "COMPLETED")


def assert_nothing_is_left(slurm: SlurmCluster) -> None:
    wait_for(lambda: not any(map(slurm.processes, ADDRESSES)), "the end of all processes")
    assert not [name for node in ADDRESSES for name in slurm.run("ls", SCRATCH, node=node).split() if name[:3] == "ts-"]
    assert slurm.packets_to_others() == 0


def test_a_job_that_is_warned_requeued_cancelled_and_submitted_again_commits_every_step_once(slurm):
    output = slurm.home / "tessera"
    first = slurm.submit("--nodes=2", *SHARE, SCRIPT, "train", *ENDLESS)
    train_on(slurm, first, attempt=0)
    assert participants(slurm) == [1, 1]
    slurm.run("scancel", "--batch", "--signal=USR1", first)  # what Slurm sends before the time limit
    train_on(slurm, first, attempt=1)
    slurm.run("scontrol", "requeue", first)
    train_on(slurm, first, attempt=2)
    slurm.run("scancel", first)
    wait_for_state(slurm, first, "CANCELLED")
    ends = re.findall(rf"^Job {first} (.*?)[,.]", log(slurm, first), re.MULTILINE)
    assert ends == ["has reached its time limit", "was requeued", "was ended by a user"]
    assert_nothing_is_left(slurm)

    second = slurm.submit("--nodes=1", "--nodelist=node2", *SHARE, SCRIPT, "train", *ENDLESS)
    train_on(slurm, second, attempt=0)
    assert participants(slurm) == [0, 2]
    stop(slurm, second)
    assert_nothing_is_left(slurm)

    lines = [line for journal in (output / "lab").glob("metrics*.jsonl") for line in journal.read_text().splitlines()]
    steps = sorted(map(json.loads, lines), key=lambda step: step["commit"])
    last = len(steps)
    assert [step["commit"] for step in steps] == list(range(1, last + 1))
    [store] = (output / "models").iterdir()
    assert good(store)[0].endswith(f"-c{last:010}")
    slurm.run("tessera", "reference", *MODEL, f"train.steps={last}")
    expected = json.loads((output / "lab-reference" / "report.json").read_text())["steps"][:last]
    assert [step["loss"] for step in steps] == pytest.approx([step["loss"] for step in expected], abs=1e-5)
    assert offline_losses(output / "lab") == pytest.approx({step["step"]: step["loss"] for step in steps})


def test_a_job_takes_a_seat_on_each_node_beside_another_job_and_returns_after_a_preemption(slurm):
    output = slurm.home / "tessera"
    lab = slurm.submit("--partition=urgent", "--nodelist=node1", *SHARE, SCRIPT, "train", *ENDLESS)
    train_on(slurm, lab, attempt=0)
    tickets = [in_job(slurm, lab, "ticket", "lab") for _ in ADDRESSES]
    (slurm.home / "tickets.txt").write_text("".join(tickets))
    guests = slurm.submit("--nodes=2", *SHARE, SCRIPT, "join", "--ticket-file", "tickets.txt")

    def wait_for_workers(count):
        known = committed(output, "lab")
        have_worked = lambda: any(len(one["counted"]) == count for one in committed_steps(output, "lab")[known:])  # noqa: E731
        wait_while_alive(slurm, guests, have_worked, f"a step of {count} participants")

    wait_for_workers(4)
    assert participants(slurm) == [3, 1]
    assert not [line for node in ADDRESSES for line in slurm.processes(node) if "tessera1-" in line]
    slurm.submit("--partition=urgent", "--nodelist=node2", "--exclusive", "--mem=1G", "--wrap=true")
    wait_while_alive(slurm, guests, lambda: f"Job {guests} was preempted" in log(slurm, guests), "the preemption")
    wait_for_workers(2)
    wait_for_workers(4)
    stop(slurm, lab)
    wait_for(lambda: slurm.job(guests)["JobState"] not in ("RUNNING", "COMPLETING"), "the guests' end", every=0.5)
    assert slurm.job(guests)["JobState"] == "COMPLETED", log(slurm, guests)
    assert_nothing_is_left(slurm)
