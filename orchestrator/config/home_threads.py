"""What a machine at home or a rented container offers, and the threads that leave it usable for its person."""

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
"""That of cgroup v2. The other limits of a container are found from its folder."""


def _numbers(*names: str) -> list[int]:
    return [int(word) for name in names for word in (CPU_QUOTA.parent / name).read_text().split()]


def allowed_cores() -> int:
    """Return the logical cores that this process may use, within the quota of a container."""
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    version_1 = [(f"{folder}/cpu.cfs_quota_us", f"{folder}/cpu.cfs_period_us") for folder in ("cpu", "cpu,cpuacct")]
    for names in [(CPU_QUOTA.name,), *version_1]:
        with contextlib.suppress(OSError, ValueError):  # no container limits it
            quota, period = _numbers(*names)
            allowed = min(allowed, max(1, quota // period)) if quota > 0 else allowed
    return allowed


def available_memory() -> int:
    """Return the bytes that are free, within the limit of a container. Its cached files can be dropped."""
    available = psutil.virtual_memory().available
    for prefix, names in (("memory.", ("max", "current")), ("memory/memory.", ("limit_in_bytes", "usage_in_bytes"))):
        used = 0
        with contextlib.suppress(OSError, ValueError):
            (used,) = _numbers(prefix + names[1])
            counts = dict(map(str.split, (CPU_QUOTA.parent / f"{prefix}stat").read_text().splitlines()))
            used -= sum(int(counts.get(kind, 0)) for kind in ("inactive_file", "active_file"))
        with contextlib.suppress(OSError, ValueError):
            (limit,) = _numbers(prefix + names[0])
            available = min(available, max(0, limit - used))
    return available


def usable_cores() -> int:
    """Return the physical cores that this process may use. Ray knows them too, but must not be imported so early."""
    allowed = allowed_cores()
    return min(allowed, psutil.cpu_count(logical=False) or allowed)


def with_most_cores(config: RunConfig, given: Collection[str]) -> RunConfig:
    """Return the config with threads for most cores, unless `local.threads` is among the keys that the user gave."""
    if "local.threads" in given or config.serve.only:  # a shard that only serves chooses its threads itself
        return config
    cores = int(USED_CORES * usable_cores()) // config.local.world_size
    threads = max(config.local.threads, min(cores, config.model.hidden_size // CHANNELS_PER_THREAD))
    return replace(config, local=replace(config.local, threads=threads))
