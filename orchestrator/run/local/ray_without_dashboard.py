"""Leaves out the parts of Ray that only its dashboard needs. They delay each start, and then poll all the time."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from unittest import mock

WITHOUT_STATISTICS = {
    "RAY_enable_metrics_collection": "0",
    "RAY_task_events_report_interval_ms": "0",
    "RAY_event_stats": "0",
}
"""Without these variables, each of Ray's processes reports its statistics."""


@contextlib.contextmanager
def only_what_actors_need() -> Iterator[None]:
    """A head node that starts inside the block has no autoscaler and no log monitor, and only a minimal agent.

    `ray.init` has no settings for this. If another version of Ray has other names, it starts all of them as usual.
    """
    from ray._private import utils
    from ray._private.node import Node

    for name, value in WITHOUT_STATISTICS.items():
        os.environ.setdefault(name, value)
    with (
        mock.patch.object(Node, "start_monitor", create=True),
        mock.patch.object(Node, "start_log_monitor", create=True),
        mock.patch.object(utils, "get_dashboard_dependency_error", return_value=ImportError(), create=True),
    ):
        yield
