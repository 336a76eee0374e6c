"""Leaves out the parts of Ray that only its dashboard needs. They delay each start, and then poll all the time.

`local_cluster.py` uses this when it starts Ray without a dashboard. Environment variables slow Ray's timers down, and
patches keep helper processes from starting. A *raylet* is Ray's daemon on a node.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import Any
from unittest import mock

_SLOW_TIMERS_MS = {
    # These serve an autoscaler, other nodes or a person who debugs Ray.
    "gcs_pull_resource_loads_period_milliseconds": 60_000,
    "report_worker_backlog_interval_ms": 60_000,
    "ray_syncer_message_refresh_interval_ms": 30_000,
    "health_check_period_ms": 30_000,
    "raylet_liveness_self_check_interval_ms": 60_000,
    "debug_dump_period_milliseconds": 600_000,
    "io_context_monitor_probe_interval_ms": 30_000,
    "io_context_event_loop_lag_collection_interval_ms": 60_000,
    # These fire up to ten times a second, for tasks and objects. A run has actors, and its tensors bypass Ray.
    "raylet_report_resources_period_milliseconds": 500,
    "raylet_check_gc_period_milliseconds": 10_000,
    "kill_idle_workers_interval_ms": 5_000,
    "object_manager_timer_freq_ms": 5_000,
    "local_fs_monitor_interval_ms": 10_000,
    "free_objects_period_milliseconds": 5_000,
    "core_worker_internal_heartbeat_ms": 3_000,
}
WITHOUT_STATISTICS = {
    **{f"RAY_{name}": str(period) for name, period in _SLOW_TIMERS_MS.items()},
    # Ray would keep an unused worker for each core, and each of them takes 0.8 % of one.
    "RAY_num_workers_soft_limit": "0",
    "RAY_idle_worker_killing_time_threshold_ms": "20000",
    "RAY_enable_metrics_collection": "0",
    "RAY_task_events_report_interval_ms": "0",
    "RAY_event_stats": "0",
}
"""Without these variables, each of Ray's processes reports its statistics, and wakes many times a second."""
AGENT_COMMAND = "--dashboard_agent_command="
IDLE_AGENT = '/bin/sh -c "read line"'
"""A raylet needs some process as its agent. This one ends when the raylet closes its standard input."""
AGENT_PORTS = ("METRICS_AGENT_PORT_NAME", "METRICS_EXPORT_PORT_NAME", "DASHBOARD_AGENT_LISTEN_PORT_NAME")
NO_PORT = -1


def driver_settings() -> dict[str, int]:
    """Return the settings of `WITHOUT_STATISTICS` that a driver needs, as Ray's system config.

    A driver has its own environment.
    """
    names = ("task_events_report_interval_ms", "report_worker_backlog_interval_ms", "core_worker_internal_heartbeat_ms")
    return {name: int(os.environ.get(f"RAY_{name}", WITHOUT_STATISTICS[f"RAY_{name}"])) for name in names}


@contextlib.contextmanager
def only_what_actors_need() -> Iterator[None]:
    """Patch Ray, so that a head node started in the block has no autoscaler, log monitor or dashboard agent.

    `ray.init` has no settings for this. If another version of Ray has other names, it starts these parts as usual.
    """
    from ray._private import services
    from ray._private.node import Node

    for name, value in WITHOUT_STATISTICS.items():
        os.environ.setdefault(name, value)
    os.environ["RAY_enable_pipe_based_agent_to_parent_health_check"] = "1"  # noqa: SIM112  (Ray spells it so)
    start_process = services.start_ray_process

    def start(command: list[str], *arguments: Any, **options: Any) -> Any:
        return start_process(_without_agent(command), *arguments, **options)

    with (
        mock.patch.object(Node, "start_monitor", create=True),
        mock.patch.object(Node, "start_log_monitor", create=True),
        mock.patch("ray._private.utils.get_dashboard_dependency_error", create=True),  # it imports the dashboard
        mock.patch.object(services, "start_ray_process", start),
    ):
        yield


def _without_agent(command: list[str]) -> list[str]:
    """Return a raylet's command without its dashboard agent, and any other command as it is.

    A raylet ends unless that agent names its ports within seconds, which a busy machine misses. So they are named here.
    """
    from ray import _raylet

    flags = dict(word.partition("=")[::2] for word in command)
    try:
        for name in AGENT_PORTS:
            vars(_raylet)["persist_port"](flags["--session_dir"], flags["--node_id"], vars(_raylet)[name], NO_PORT)
    except (KeyError, TypeError):  # not a raylet, or another version of Ray
        return command
    return [AGENT_COMMAND + IDLE_AGENT if word.startswith(AGENT_COMMAND) else word for word in command]
