"""Tells a run about the batch job on whose nodes it starts its Ray cluster (`ray.address=slurm`).

A scheduler may *requeue* a job, that is, end it and start it again later. The run then has to keep its id and resume.
The core only declares the hooks, and the Slurm extension fills them.
"""

from __future__ import annotations

from collections.abc import Callable

from orchestrator.config.run_config import SLURM, RunConfig
from sharding.extensions import Hook

BATCH_SETTING = f"ray.address={SLURM}"

_RUN_ID: Hook[Callable[[], str]] = Hook("orchestrator", "job", "job_run_id")
_RESTART_COUNT: Hook[Callable[[], int]] = Hook("orchestrator", "job", "restart_count")


def check_batch_job(config: RunConfig) -> None:
    """Raise MissingExtensionError if the run is a batch job, and no extension knows its scheduler."""
    if config.ray.address == SLURM:
        _RUN_ID.require(BATCH_SETTING)


def batch_run_id(config: RunConfig) -> str:
    """Return a run id that stays the same when the job is requeued, or nothing if the run is no batch job."""
    if config.ray.address != SLURM:
        return ""
    return _RUN_ID.require(BATCH_SETTING)()


def is_requeued(config: RunConfig) -> bool:
    """Return whether the run is a batch job that its scheduler has started before."""
    if config.ray.address != SLURM:
        return False
    return _RESTART_COUNT.require(BATCH_SETTING)() > 0
