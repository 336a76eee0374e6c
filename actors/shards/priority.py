"""The priorities of a participant's processes: normal for the MeshActor, lower for its shards.

Ray starts its workers at niceness 15, and only root can undo that. A MeshActor that waits for a processor answers late,
and others suspect it. So all workers start at 0, and shards lower their own priority.

When the machine's memory is nearly full, Ray's monitor first kills the workers that it can restart: the MeshActor,
whose shards go with it. So the monitor is off, and the kernel ends a shard first, which its MeshActor builds again.
"""

from __future__ import annotations

import contextlib
import os
import sys
from pathlib import Path

import psutil

_WORKERS = "RAY_worker_niceness"
_SHARDS = "TESSERA_SHARD_NICENESS"
NORMAL_PRIORITY = {_WORKERS: "0"}
"""Environment variables that give Ray's workers normal priority."""
NO_MEMORY_MONITOR = {"RAY_memory_monitor_refresh_ms": "0", "RAY_worker_oom_score_adjustment": "0"}
"""Environment variables that turn off the memory monitor of a Ray that starts with them. Its workers then are no more
likely to be killed than other programs."""
SHARD_NICENESS = 5
"""A shard gets a third of the processor time of a normal process. At 15 it gets 4 %, and one busy program lets it miss
its deadlines."""


def shard_environment() -> dict[str, str]:
    """Return a variable for a cluster that we start: a niceness that the user has set for workers is that of shards."""
    return {_SHARDS: os.environ.get(_SHARDS) or os.environ.get(_WORKERS) or str(SHARD_NICENESS)}


def lower_priority() -> None:
    """Give this process the niceness of a shard, unless it is nicer already, and make it the first to be killed."""
    with contextlib.suppress(OSError):  # not Linux
        Path("/proc/self/oom_score_adj").write_text("1000")
    wanted = os.environ.get(_SHARDS, "")
    niceness = int(wanted) if wanted.isdecimal() else SHARD_NICENESS
    # On Linux each thread has its own niceness, and passes it on to those that it starts.
    targets = [thread.id for thread in psutil.Process().threads()] if sys.platform == "linux" else [0]
    for target in targets:
        with contextlib.suppress(OSError):  # the thread has ended
            os.setpriority(os.PRIO_PROCESS, target, max(niceness, os.getpriority(os.PRIO_PROCESS, target)))
