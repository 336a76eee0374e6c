"""Decides whether a job that a signal has ended goes back into the queue, and puts it there."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum

from orchestrator.run.ending.own_process import WARNED
from orchestrator.run.slurm.job import SlurmError, job_fields, job_id, requeue, restart_count


class Cause(Enum):
    """Why Slurm has signalled a job."""

    TIME_LIMIT = "has reached its time limit"
    PREEMPTION = "was preempted"
    REQUEUED = "was requeued"
    USER = "was ended by a user"


def is_preempted(fields: Mapping[str, str]) -> bool:
    """Whether Slurm has begun to take a job's nodes for another one."""
    return fields.get("PreemptTime", "None") != "None"


def cause_of_end(fields: Mapping[str, str], *, restarts: int, is_warned: bool) -> Cause:
    """Return why a job was signalled.

    Args:
        fields: what Slurm says of the job now.
        restarts: how often it had been requeued when this attempt began.
        is_warned: whether SIGUSR1 has come.
    """
    if int(fields.get("Restarts", 0)) > restarts:
        return Cause.REQUEUED
    if is_preempted(fields):
        return Cause.PREEMPTION
    # A job that is cancelled after its warning no longer runs, and must stay cancelled.
    if fields.get("Reason") == "TimeLimit" or (is_warned and fields.get("JobState") == "RUNNING"):
        return Cause.TIME_LIMIT
    return Cause.USER


def requeue_if_due(notify: Callable[[str], None], *, has_progressed: bool) -> None:
    """Requeue this job after its time limit or a preemption, and say what becomes of it.

    Args:
        notify: called with each line that the user should see.
        has_progressed: whether this attempt has kept any work. If none fits into the time, it would repeat for ever.
    """
    job = f"Job {job_id()}"
    try:
        cause = cause_of_end(job_fields(), restarts=restart_count(), is_warned=WARNED.is_set())
        if cause is Cause.USER:
            notify(f"{job} {cause.value}. To continue, submit the same line again.")
        elif cause is Cause.REQUEUED:
            notify(f"{job} {cause.value}, and continues when Slurm starts it again.")
        elif cause is Cause.TIME_LIMIT and not has_progressed:
            notify(f"{job} {cause.value} without a new checkpoint, so it is not requeued. Give it a longer --time.")
        else:
            notify(f"{job} {cause.value}, so it requeues itself.")
            requeue()
    except SlurmError as error:
        notify(f"{job} is not requeued. {str(error).rstrip('.')}. To continue, submit the same line again.")
