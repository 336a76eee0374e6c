"""Submits the shipped batch script to a real Slurm, and follows its jobs."""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path

import pytest

from tests.system.conftest import ROOT, wait_for
from tests.system.runs import EXACT, good
from tests.system.slurm_cluster import ADDRESSES, SCRATCH, SlurmCluster, slurm_cluster, why_no_slurm

SCRIPT = "my-runs/slurm.sbatch"
SHARE = ["--cpus-per-task=2", "--mem=8G"]
MODEL = ["--config", "my-runs/cluster.yaml", *EXACT, "local.dtype=model", "train.validate_every=0", "run_id=lab"]
ENDLESS = [*MODEL, "train.steps=100000", "emulate.allow=true", "emulate.tokens_per_s=300", "telemetry.wandb=offline"]
ENDLESS += ["layout.replicas=1"]  # each node then has a stage without which there is no checkpoint


def users_environment() -> dict[str, str]:
    """Return the variables of a user who has activated Tessera's environment. Skips the test without a Slurm."""
    if why := why_no_slurm():
        pytest.skip(why)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return {"PATH": path, "PYTHONPATH": str(ROOT), "CUDA_VISIBLE_DEVICES": ""}


@pytest.fixture
def slurm(tmp_path, request):
    """Its parameter is `KillWait`."""
    with slurm_cluster(tmp_path, users_environment(), getattr(request, "param", 600)) as cluster:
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


def first_step(slurm: SlurmCluster, job: str, attempt: int) -> int:
    """Return the number of the first step that an attempt of a job has committed."""
    output = log(slurm, job).split("· starting Ray\n")[1 + attempt]
    return int(re.search(r"^step (\d+)/", output, re.MULTILINE)[1])


def newest_checkpoint(store: Path) -> int:
    return int(good(store)[0].partition("-c")[2])


def journal(report: Path) -> list[dict]:
    """Return the steps of all attempts of a run, in the order of their commits."""
    lines = [line for path in report.glob("metrics*.jsonl") for line in path.read_text().splitlines()]
    return sorted(map(json.loads, lines), key=lambda step: step["commit"])


def reference_losses(slurm: SlurmCluster, steps: int) -> list[float]:
    slurm.run("tessera", "reference", *MODEL, f"train.steps={steps}")
    report = json.loads((slurm.home / "tessera" / "lab-reference" / "report.json").read_text())
    return [step["loss"] for step in report["steps"][:steps]]


def endings(slurm: SlurmCluster, job: str) -> list[str]:
    """Return why each attempt of a job has ended. A job may also tell of a wait, which ends none."""
    return re.findall(rf"^Job {job} (?!keeps its nodes)(.*?)[,.]", log(slurm, job), re.MULTILINE)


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
