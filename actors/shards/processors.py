"""How participants that only answer requests use the processors of their machine."""

from __future__ import annotations

import hashlib
import os
import socket
from pathlib import Path

import psutil
from ray._private.utils import get_num_cpus  # it knows the limit of a container

from actors.interface.spec import ParticipantSpec
from sharding.plan.partition import stage_parameters

PARAMETERS_PER_THREAD = 1 << 21
"""With fewer, a thread takes longer to start than its part of a product takes."""
SPINS = "20000"
"""A thread of OpenMP looks for more work this often before it sleeps: long enough for the next product of a batch. By
default it would keep its core for milliseconds, in which the next stage on this machine needs it."""


def serving_threads(spec: ParticipantSpec) -> int:
    """Return the threads of one shard. Stages on one machine take turns, so each may use all of its cores."""
    if spec.serve.threads or spec.local.threads > 1:
        return spec.serve.threads or spec.local.threads
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    cores = min(allowed, psutil.cpu_count(logical=False) or allowed, int(get_num_cpus()))
    useful = stage_parameters(spec.model, spec.stage) // PARAMETERS_PER_THREAD
    return max(1, min(cores, useful) // spec.local.world_size)


def shared_device(spec: ParticipantSpec) -> str:
    """Return a name that is the same for participants that compete for a device; empty for one that has its own."""
    has_own_cores = not spec.needs.gpus and (not spec.serve.only or spec.serve.threads or spec.local.threads > 1)
    if has_own_cores or spec.needs.gpus >= 1 or spec.emulate.tokens_per_s:
        return ""
    try:
        machine = Path("/proc/sys/kernel/random/boot_id").read_text()  # many machines have the same name
    except OSError:
        machine = socket.gethostname()
    return hashlib.sha256(f"{spec.run_id} {machine} {bool(spec.needs.gpus)}".encode()).hexdigest()[:16]
