"""Decides whether a job that a signal has ended goes back into the queue, and puts it there."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from datetime import datetime
from enum import Enum

from orchestrator.run.ending.own_process import WARNED
from orchestrator.slurm.job import ANSWER_S, SlurmError, job_fields, job_name, requeue, restart_count

RETRY_PAUSES_S = (1.0, 2.0, 4.0, 8.0)
"""The pauses between attempts to reach Slurm. All fit into the 30 s that it usually leaves after SIGTERM."""
SAME_MOMENT_S = 1.0
"""Slurm's times are whole seconds, so two times of one event can differ by this much."""
_SUBMIT_AGAIN = "To continue, submit the same line again."


class Cause(Enum):
    """Why Slurm has signalled a job."""

    TIME_LIMIT = "has reached its time limit"
    PREEMPTION = "was preempted"
    REQUEUED = "was requeued"
    USER = "was ended by a user"


def is_preempted(fields: Mapping[str, str]) -> bool:
    """Whether Slurm has begun to take a job's nodes for another one."""
    return fields.get("PreemptTime", "None") != "None"


def _is_cancelled_in_grace_time(fields: Mapping[str, str]) -> bool:
    """Whether a user has ended a preempted job. When the preemption itself ends it, Slurm sets `PreemptTime` anew."""
    if fields.get("JobState") != "COMPLETING" or fields.get("Reason") == "TimeLimit":
        return False
    try:
        lasted = datetime.fromisoformat(fields["EndTime"]) - datetime.fromisoformat(fields["PreemptTime"])
    except KeyError, ValueError:
        return False
    return lasted.total_seconds() > SAME_MOMENT_S


def cause_of_end(fields: Mapping[str, str], *, restarts: int, is_warned: bool) -> Cause:
    """Return why a job was signalled.

    Args:
        fields: what Slurm says of the job now.
        restarts: how often it had been requeued when this attempt began.
        is_warned: whether SIGUSR1 or SIGUSR2 has come.
    """
    if int(fields.get("Restarts", 0)) > restarts:
        return Cause.REQUEUED
    if fields.get("JobState") == "CANCELLED":
        return Cause.USER
    if is_preempted(fields):
        return Cause.USER if _is_cancelled_in_grace_time(fields) else Cause.PREEMPTION
    # A job that is cancelled after its warning no longer runs, and must stay cancelled.
    if fields.get("Reason") == "TimeLimit" or (is_warned and fields.get("JobState") == "RUNNING"):
        return Cause.TIME_LIMIT
    return Cause.USER


class Requeuer:
    """Requeues this job after its time limit or a preemption, at most once, and says what becomes of it.

    Any thread may call it.

    Args:
        notify: called with each line that the user should see.
        has_progressed: whether this attempt has kept any work. If none fits into the time, it would repeat for ever.
    """

    def __init__(self, notify: Callable[[str], None], has_progressed: Callable[[], bool]) -> None:
        self._notify = notify
        self._has_progressed = has_progressed
        self._lock = threading.Lock()
        self._is_settled = False
        self._name = job_name({})
        self._said: set[str] = set()

    def decide(self) -> None:
        """Ask Slurm why the job ends, and act on that. A requeue leaves only `KillWait` for the last checkpoint."""
        pauses = list(RETRY_PAUSES_S)
        with self._lock:
            deadline = time.monotonic() + ANSWER_S
            while not self._is_settled:
                try:
                    fields = job_fields()  # also after a failed requeue, which may have taken effect
                    self._name = job_name(fields)
                    self._act(cause_of_end(fields, restarts=restart_count(), is_warned=WARNED.is_set()))
                    return
                except SlurmError as error:
                    # A requeue without an answer would also bring back a job that its user has cancelled.
                    if not pauses or time.monotonic() > deadline:
                        self._say(f"is not requeued. {str(error).rstrip('.')}. {_SUBMIT_AGAIN}")
                        return
                time.sleep(pauses.pop(0))

    def _act(self, cause: Cause) -> None:
        if cause is Cause.USER:
            self._say(f"{cause.value}. {_SUBMIT_AGAIN}")
        elif cause is Cause.REQUEUED:
            self._say(f"{cause.value}, and continues when Slurm starts it again.")
        elif cause is Cause.TIME_LIMIT and not self._has_progressed():
            self._say(
                f"{cause.value} without a new checkpoint, so it is not requeued unless one is still completed. "
                "Give it a longer --time, or an earlier --signal."
            )
            return
        else:
            self._say(f"{cause.value}, so it requeues itself.")
            requeue(self._name)
        self._is_settled = True

    def _say(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self._notify(f"Job {self._name} {text}")


def requeue_if_due(notify: Callable[[str], None], *, has_progressed: bool) -> None:
    """Requeue this job after its time limit or a preemption, and say what becomes of it. See `Requeuer`."""
    Requeuer(notify, lambda: has_progressed).decide()
