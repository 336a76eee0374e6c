"""Polls Ray's head about this participant's node: whether it still counts as alive, and whether it is being drained.

Each answer that the node is alive renews the participant's *lease*, without which it must not take part in steps.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable

import ray
from ray._private.state import state  # a developer API; Ray has no other source of a drain's deadline

from actors.interface.node_loss import ASSUMED_NOTICE_S, LEASE_S

log = logging.getLogger("tessera.participant")
POLL_INTERVAL_S = 1.0
"""The time between two polls. A drain notice is noticed up to this much later."""


def watch_node(
    loop: asyncio.AbstractEventLoop, renew: Callable[[float], object], warn: Callable[[float], object]
) -> None:
    """Start a thread that polls for as long as this process lives. A shared pool may be busy for longer than a lease.

    Args:
        loop: in which the other two are called.
        renew: called with the monotonic time at which the lease now ends.
        warn: called with the seconds that the node has left, while it is being drained.
    """
    node = ray.get_runtime_context().get_node_id()
    head = ray._private.worker.global_worker.gcs_client

    def poll() -> None:
        while True:
            asked_at = time.monotonic()  # the answer may be late, but it is not older than the question
            try:
                if head.check_alive([ray.NodeID.from_hex(node)], timeout=LEASE_S)[0]:
                    loop.call_soon_threadsafe(renew, asked_at + LEASE_S)
                deadline_ms = state.get_draining_nodes().get(node)
            except ray.exceptions.RayError as error:
                log.warning("Ray's head does not answer: %s", error)
            else:
                if deadline_ms is not None:
                    notice_s = deadline_ms / 1000 - time.time() if deadline_ms else ASSUMED_NOTICE_S
                    loop.call_soon_threadsafe(warn, notice_s)
            time.sleep(POLL_INTERVAL_S)

    threading.Thread(target=poll, name="node-watch", daemon=True).start()
