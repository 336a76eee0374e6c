"""Leaves out the parts of Ray that only its dashboard needs. They delay each start, and then poll all the time."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import Any
from unittest import mock

WITHOUT_STATISTICS = {
    "RAY_enable_metrics_collection": "0",
    "RAY_task_events_report_interval_ms": "0",
    "RAY_event_stats": "0",
}
"""Without these variables, each of Ray's processes reports its statistics."""
AGENT_COMMAND = "--dashboard_agent_command="
IDLE_AGENT = '/bin/sh -c "read line"'
"""A raylet needs some process as its agent. This one ends when the raylet closes its standard input."""
AGENT_PORTS = ("METRICS_AGENT_PORT_NAME", "METRICS_EXPORT_PORT_NAME", "DASHBOARD_AGENT_LISTEN_PORT_NAME")
NO_PORT = -1


@contextlib.contextmanager
def only_what_actors_need() -> Iterator[None]:
    """A head node that starts inside the block has no autoscaler, no log monitor and no dashboard agent.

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

    given = dict(word.partition("=")[::2] for word in command)
    try:
        for name in AGENT_PORTS:
            vars(_raylet)["persist_port"](given["--session_dir"], given["--node_id"], vars(_raylet)[name], NO_PORT)
    except (KeyError, TypeError):
        return command
    return [AGENT_COMMAND + IDLE_AGENT if word.startswith(AGENT_COMMAND) else word for word in command]
