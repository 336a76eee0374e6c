"""Runs a command beside a Ray cluster that takes jobs, so that `ray job submit` can be tried on one machine.

Unlike a head of `ray start`, this cluster uses loopback, asks for a token, contacts nobody, and ends with the command.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence

from orchestrator.config.run_config import RayConfig
from orchestrator.run.local.local_cluster import LocalCluster
from orchestrator.run.local.ray_privacy import use_token

WORKER_START_S = 600
"""The timeout for a worker's start. All of a job's start at once, and on a busy machine exceed Ray's own minute."""


def main(command: Sequence[str]) -> int:
    """Start the cluster, run the command with its address and token in the environment, and return the exit code."""
    if not command or shutil.which(command[0]) is None:
        sys.exit("Name a command to run beside Ray, such as `ray job submit -- python -m orchestrator train`.")
    use_token()
    os.environ.setdefault("RAY_worker_register_timeout_seconds", str(WORKER_START_S))
    sys.stderr.write("Starting a private Ray cluster ...\n")
    with contextlib.closing(_start_cluster()) as cluster:
        sys.stderr.write(f"Its dashboard is at the server address that Ray prints next. Its token: {cluster.token}\n")
        environment = os.environ | {"RAY_ADDRESS": cluster.address}
        environment.pop("RAY_API_SERVER_ADDRESS", None)  # it would send the job to another cluster
        return subprocess.run(command, env=environment, check=False).returncode


def _start_cluster() -> LocalCluster:
    """Start Ray, with one retry: it gives its own processes 30 s to start, which a busy machine may exceed."""
    store_mb = RayConfig().object_store_mb
    with contextlib.suppress(RuntimeError):
        return LocalCluster(dashboard=True, object_store_mb=store_mb)
    try:
        return LocalCluster(dashboard=True, object_store_mb=store_mb)
    except RuntimeError as error:
        sys.exit(f"Cannot start a local Ray cluster: {error}")


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
