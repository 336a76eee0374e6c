"""A Ray cluster for several runs, for tests and benchmarks, and measures of their reports."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil

from actors.interface.fault_schedule import StepPhase
from orchestrator.run.local.local_cluster import LocalCluster
from orchestrator.run.local.ray_privacy import use_token

SMALL_MODEL = [
    "consensus.check_share=0",
    "model.hidden_size=32",
    "model.num_layers=6",
    "model.num_heads=4",
    "model.num_kv_heads=2",
    "model.intermediate_size=48",
    "train.microbatch_size=4",
    "train.seq_len=16",
    "train.validate_every=0",
    "layout.stages=3",
    "layout.replicas=3",
    "layout.max_model_share=1.0",
    "codec.name=dense",
    "telemetry.wandb=disabled",
    "telemetry.progress=lines",
    "telemetry.ray_metrics=false",
    "optimizer.name=sgd",
    "optimizer.lr=0.1",
    "optimizer.max_grad_norm=0",
    "optimizer.schedule=constant",
]
"""A small model. With emulated speeds, nine participants leave most of two cores idle."""
PHASES = (StepPhase.FORWARD, StepPhase.BACKWARD, StepPhase.AVERAGING, StepPhase.PREPARED, StepPhase.DECIDED)
SLURM = {
    "scontrol": 'echo "JobId=7 JobState=RUNNING Reason=None Restarts=0 PreemptTime=None"',
    "srun": 'while [ "${1#-}" != "$1" ]; do shift; done; SLURM_NODEID=0 exec "$@"',
}
"""Slurm's programs in a job with one node. `tests/system/test_slurm.py` has the real ones, which need root."""


@dataclass
class BenchCluster:
    """A Ray cluster, and a folder for the reports of its runs."""

    address: str
    root_pid: int
    """Process that all processes of the cluster descend from."""
    folder: Path
    python: Sequence[str] = (sys.executable,)
    """Begins each command line."""

    def start(self, command: str, settings: Sequence[str], run_id: str) -> subprocess.Popen[str]:
        """Start a `tessera` command with this run id."""
        where = [f"telemetry.output={self.folder}", f"run_id={run_id}"]
        if command == "simulate":
            where.append(f"ray.address={self.address}")
        return subprocess.Popen(
            [*self.python, "-m", "orchestrator", command, *settings, *where],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, command: str, settings: Sequence[str], run_id: str, seconds: float = 1800.0) -> dict[str, Any]:
        """Run a `tessera` command to its end and return the report."""
        output, _ = self.start(command, settings, run_id).communicate(timeout=seconds)
        return self.read_report(run_id + ("-reference" if command == "reference" else ""), output)

    def read_report(self, name: str, output: str = "") -> dict[str, Any]:
        """Return the report in a run's folder. Raises SystemExit, with the run's output, if there is none."""
        path = self.folder / name / "report.json"
        if not path.exists():
            raise SystemExit(f"{name} has no report:\n{output[-2000:]}")
        report: dict[str, Any] = json.loads(path.read_text())
        return report

    def wait_for_report(self, name: str, seconds: float, output: str = "") -> dict[str, Any]:
        """Return the report of a run that may have lost its driver, once it has an outcome or after `seconds`."""
        until = time.monotonic() + seconds
        path = self.folder / name / "report.json"
        while time.monotonic() < until and not (path.exists() and _has_ended(path)):
            time.sleep(0.5)
        return self.read_report(name, output)

    def actors(self) -> list[psutil.Process]:
        """Return the processes of all participants on the cluster."""
        found = []
        for process in psutil.Process(self.root_pid).children(recursive=True):
            with contextlib.suppress(psutil.Error):
                if " ".join(process.cmdline()).startswith(("ray::MeshActor", "ray::ShardActor")):
                    found.append(process)
        return found

    def count_orphans(self, seconds: float = 90.0) -> int:
        """Return how many participants' processes remain after all should have ended, within `seconds`."""
        until = time.monotonic() + seconds
        while (left := self.actors()) and time.monotonic() < until:
            time.sleep(0.5)
        return len(left)


def _has_ended(path: Path) -> bool:
    with contextlib.suppress(ValueError):  # the file is being written
        return json.loads(path.read_text())["totals"]["outcome"] in ("finished", "failed", "stopped")
    return False


@contextlib.contextmanager
def bench_cluster(object_store_mb: int = 256) -> Iterator[BenchCluster]:
    """Start a cluster with a temporary folder, and stop it at the end."""
    use_token()
    cluster = LocalCluster(dashboard=False, object_store_mb=object_store_mb)
    try:
        with tempfile.TemporaryDirectory(prefix="tessera-bench-") as folder:
            yield BenchCluster(cluster.address, cluster.pid, Path(folder))
    finally:
        cluster.close()


def mock_slurm_job(programs: Path) -> dict[str, str]:
    """Write `SLURM` into a new folder, and return the variables of a job that finds it."""
    programs.mkdir()
    for name, script in SLURM.items():
        (programs / name).write_text(f"#!/bin/sh\n{script}\n")
        (programs / name).chmod(0o755)
    return {"PATH": f"{programs}{os.pathsep}{os.environ['PATH']}", "SLURM_JOB_ID": "7", "SLURMD_NODENAME": "node1"}


def step_durations(report: dict[str, Any], skip: int = 2) -> list[float]:
    """Return the seconds from commit to commit, without the first `skip` commits."""
    times = [step["time"] for step in report["steps"]][skip:]
    return [after - before for before, after in pairwise(times)]
