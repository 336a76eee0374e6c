"""The commands that train until a last step, with all their processes. Two participants have a tiny model."""

from __future__ import annotations

import argparse
import os
import shutil
from pathlib import Path

from benchmarks.commands.inputs import TINY_RUN
from benchmarks.commands.terminal import SIZES, terminal
from benchmarks.testbed.cluster import bench_cluster, mock_slurm_job

STEPS = (2, 100)


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the times. That of `train` includes the start of its cluster, as those of the others do."""
    in_job = mock_slurm_job(folder / "programs")

    def forget() -> None:  # a job would continue the run of the one before
        for name in ("outputs", ".local"):
            shutil.rmtree(folder / name, ignore_errors=True)

    with terminal(folder, "trainings", options) as shell:
        for size, steps in zip(SIZES, STEPS, strict=True):
            run = [*TINY_RUN, "layout.replicas=1", f"train.steps={steps}", "mesh.listen=127.0.0.1"]
            shell.repeat(["reference", *run], size)
            shell.repeat(["simulate", *run], size)
            with shell.user.exporting(in_job):
                shell.repeat(["slurm", "train", *run], size, reset=forget)
            if shell.wants("train"):
                with shell.timing("train", size), bench_cluster() as cluster:
                    token = {name: os.environ[name] for name in ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN")}
                    with shell.user.exporting(token):
                        shell.user.run("train", *run, f"ray.address={cluster.address}")
    return shell.figures
