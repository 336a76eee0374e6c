"""The threads of a machine at home, which runs one participant and should stay usable for its person."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

import psutil

from orchestrator.config.run_config import RunConfig

USED_CORES = 0.75
CHANNELS_PER_THREAD = 64
"""The products of a narrower model are too small to be divided further."""
CPU_QUOTA = Path("/sys/fs/cgroup/cpu.max")


def usable_cores() -> int:
    """Return the physical cores that this process may use. Ray knows them too, but must not be imported so early."""
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    with contextlib.suppress(OSError, ValueError):  # no container limits it
        quota, period = map(int, CPU_QUOTA.read_text().split())
        allowed = min(allowed, quota // period)
    return min(allowed, psutil.cpu_count(logical=False) or allowed)


def with_most_cores(config: RunConfig, given: Collection[str]) -> RunConfig:
    """Return the config with threads for most cores, unless `local.threads` is among the keys that the user gave."""
    if "local.threads" in given or config.serve.only:  # a shard that only serves chooses its threads itself
        return config
    cores = int(USED_CORES * usable_cores()) // config.local.world_size
    threads = max(config.local.threads, min(cores, config.model.hidden_size // CHANNELS_PER_THREAD))
    return replace(config, local=replace(config.local, threads=threads))
