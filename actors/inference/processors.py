"""How participants that only answer requests use the processors of their machine."""

from __future__ import annotations

import hashlib

from actors.interface.spec import ParticipantSpec
from sharding.limits import usable_cores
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
    useful = stage_parameters(spec.model, spec.stage) // PARAMETERS_PER_THREAD
    return max(1, min(usable_cores(), useful) // spec.local.world_size)


def shared_device(spec: ParticipantSpec, machine: str) -> str:
    """Return a name that is the same for participants that compete for a device; empty for one that has its own."""
    has_own_cores = not spec.needs.gpus and (not spec.serve.only or spec.serve.threads or spec.local.threads > 1)
    if not machine or has_own_cores or spec.needs.gpus >= 1 or spec.emulate.tokens_per_s:
        return ""
    return hashlib.sha256(f"{spec.run_id} {machine} {bool(spec.needs.gpus)}".encode()).hexdigest()[:16]
