"""The two processes that `nodes.py` starts for each node.

The keeper stands for the node's power supply: when its standard input closes, it kills all that the node has started.
Its child is `ray start`, which stays on loopback and leaves out what only Ray's dashboard needs.

    python -m benchmarks.testbed.node_process keep|start OPTIONS OF `ray start`
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import psutil

from orchestrator.run.local.ray_privacy import private_api_server
from orchestrator.run.local.ray_without_dashboard import only_what_actors_need

LOOPBACK = "127.0.0.1"
CLUSTER_TIMERS = (
    "RAY_gcs_pull_resource_loads_period_milliseconds",
    "RAY_health_check_period_ms",
    "RAY_ray_syncer_message_refresh_interval_ms",
    "RAY_raylet_liveness_self_check_interval_ms",
    "RAY_raylet_report_resources_period_milliseconds",
    "RAY_report_worker_backlog_interval_ms",
    "RAY_core_worker_internal_heartbeat_ms",
    "RAY_kill_idle_workers_interval_ms",
    "RAY_idle_worker_killing_time_threshold_ms",
)
"""A cluster of one machine slows these down. With several nodes, they decide how soon Ray reacts to a change."""
PR_SET_CHILD_SUBREAPER = 36


def keep(options: list[str]) -> None:
    """Run `ray start` and print its process id. Kill all descendants, also orphans, when standard input closes."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    command = [sys.executable, "-m", "benchmarks.testbed.node_process", "start", *options]
    ray_start = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=sys.stderr, process_group=0)
    os.write(1, f"{ray_start.pid}\n".encode())
    sys.stdin.read()
    while descendants := psutil.Process().children(recursive=True):
        for process in descendants:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        with contextlib.suppress(ChildProcessError):
            os.wait()


def start(options: list[str]) -> None:
    """Be `ray start` with these options."""
    from ray._private import ray_constants, services
    from ray.scripts import scripts

    with contextlib.ExitStack() as stack:
        if "--include-dashboard=true" not in options:
            at_default = [name for name in CLUSTER_TIMERS if name not in os.environ]
            stack.enter_context(only_what_actors_need())
            for name in at_default:
                del os.environ[name]
        stack.enter_context(private_api_server(Path.home()))
        # The variable that keeps Ray on loopback also makes `ray start` refuse a second node.
        stack.enter_context(mock.patch.object(ray_constants, "ENABLE_RAY_CLUSTER", True))
        stack.enter_context(mock.patch.object(services, "get_node_ip_address", return_value=LOOPBACK))
        scripts.start.main(options)


if __name__ == "__main__":
    {"keep": keep, "start": start}[sys.argv[1]](sys.argv[2:])
