"""Chooses how many CPU threads a participant uses on a home computer or in a rented container.

The count respects the container's limits, and leaves some cores free for the machine's user.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from orchestrator.config.run_config import RunConfig
from sharding import limits

USED_CORES = 0.75
CHANNELS_PER_THREAD = 64
"""A model gets at most one thread per this many channels: smaller matmuls are not worth dividing."""
CPU_QUOTA = limits.CGROUPS / "cpu.max"
"""The CPU quota file of cgroup v2. The other limits of a container or a job are found from its folder."""


def allowed_cores() -> int:
    """Return the logical cores that this process may use, within the quota of its container or job."""
    return limits.allowed_cores(CPU_QUOTA.parent)


def available_memory() -> int:
    """Return the bytes that are free, within the limit of a container or a job."""
    return limits.available_memory(CPU_QUOTA.parent)


def usable_cores() -> int:
    """Return the physical cores that this process may use."""
    return limits.usable_cores(CPU_QUOTA.parent)


def with_most_cores(config: RunConfig, given: Collection[str]) -> RunConfig:
    """Return the config with threads for most cores, unless `local.threads` is among the keys that the user gave."""
    if "local.threads" in given or not config.trains:  # a shard that only serves chooses its threads itself
        return config
    cores = int(USED_CORES * usable_cores()) // config.local.world_size
    threads = max(config.local.threads, min(cores, config.model.hidden_size // CHANNELS_PER_THREAD))
    return replace(config, local=replace(config.local, threads=threads))
