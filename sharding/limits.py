"""The cores and the memory that this process may use. Everything that judges a machine asks here.

Containers, Slurm and systemd set their limits on a cgroup, and each cgroup above the process's own can have one. The
least of them counts. psutil sees none of them, and Ray only those of the top folder.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

import psutil

CGROUPS = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")
_MEMORY_LIMITS = ("memory.max", "memory.high", "memory.limit_in_bytes")
"""Above memory.high a process is not killed, but slowed until it is useless. The last name is that of cgroup v1."""


def allowed_cores(cgroups: Path | None = None) -> int:
    """Return the logical cores that this process may use. `cgroups` is their mount point, if not the usual one."""
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    for folder in _folders("cpu", cgroups or CGROUPS):
        numbers = _numbers(folder / "cpu.max")
        numbers = numbers or _numbers(folder / "cpu.cfs_quota_us") + _numbers(folder / "cpu.cfs_period_us")
        if len(numbers) == 2 and min(numbers) > 0:  # cgroup v1 writes -1 for no limit
            quota, period = numbers
            allowed = min(allowed, max(1, quota // period))
    return allowed


def usable_cores(cgroups: Path | None = None) -> int:
    """Return `allowed_cores`, but no more than the machine has physical cores."""
    allowed = allowed_cores(cgroups)
    return min(allowed, psutil.cpu_count(logical=False) or allowed)


def total_memory(cgroups: Path | None = None) -> int:
    """Return the bytes that this process and the others of its job or container may use together."""
    limits = [limit for _, limit in _memory_limits(cgroups or CGROUPS)]
    return min([psutil.virtual_memory().total, *limits])


def available_memory(cgroups: Path | None = None) -> int:
    """Return the bytes that this process can still take. Cached files count as free, since they can be dropped."""
    left = [max(0, limit - _used_memory(folder)) for folder, limit in _memory_limits(cgroups or CGROUPS)]
    return min([psutil.virtual_memory().available, *left])


def own_memory() -> int:
    """Return the bytes that this process has taken, without the files that it has mapped."""
    memory = psutil.Process().memory_info()
    return int(memory.rss - getattr(memory, "shared", 0))


def _memory_limits(cgroups: Path) -> Iterator[tuple[Path, int]]:
    for folder in _folders("memory", cgroups):
        if limits := [limit for name in _MEMORY_LIMITS for limit in _numbers(folder / name)]:
            yield folder, min(limits)


def _used_memory(folder: Path) -> int:
    """Return the bytes that a cgroup and those below it use, without cached files."""
    used = sum(_numbers(folder / "memory.current") or _numbers(folder / "memory.usage_in_bytes"))
    with contextlib.suppress(OSError, ValueError):
        counts = dict(map(str.split, (folder / "memory.stat").read_text().splitlines()))
        for kind in ("inactive_file", "active_file"):
            used -= int(counts.get(f"total_{kind}", counts.get(kind, 0)))  # in v1, only the totals include those below
    return max(0, used)


def _folders(controller: str, cgroups: Path) -> Iterator[Path]:
    """Yield the folders of this process's cgroup and of all above it, in cgroup v2 and in the controller's v1."""
    paths = {"": "/", controller: "/", f"{controller},cpuacct": "/"}
    with contextlib.suppress(OSError, ValueError):  # not Linux
        for line in os.fsdecode(OWN_CGROUPS.read_bytes()).splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers:
                paths[""] = path
            elif controller in controllers.split(","):
                paths[controller] = path
                paths[controllers] = path
    for hierarchy, path in paths.items():
        top = cgroups / hierarchy
        parts = _visible_parts(top, PurePosixPath(path).parts[1:])
        for depth in range(len(parts) + 1):
            yield top.joinpath(*parts[:depth])


def _visible_parts(top: Path, parts: tuple[str, ...]) -> tuple[str, ...]:
    """Return a cgroup's path below a mount point. A container can be told the host's path, and see only its end."""
    if ".." in parts:  # the process was moved out of its cgroup namespace
        return ()
    ends = (parts[start:] for start in range(len(parts)))
    return next((end for end in ends if os.path.isdir(top.joinpath(*end))), parts)


def _numbers(path: Path) -> list[int]:
    """Return the numbers in a file; none if it is missing or says "max"."""
    try:
        return [int(word) for word in path.read_text().split()]
    except OSError, ValueError:
        return []
