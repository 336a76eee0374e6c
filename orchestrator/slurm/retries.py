"""A job whose seats fail tries again on its nodes, and then on others. Nobody has to notice, and submit it again."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

from orchestrator.run.ending.errors import EXIT_CODES
from orchestrator.run.ending.interrupts import INTERRUPTED
from orchestrator.slurm.attempts import count_failure
from orchestrator.slurm.job import SlurmError, is_running, job_fields, job_name, requeue

TRIES = 3
"""How often one attempt of a job starts its seats. A requeue costs far more: another wait in the queue."""
PAUSE_S = 15.0
"""The time that the failed processes have to give their GPUs and ports back."""
MAX_FAILED_ATTEMPTS = 5
"""After this many in a row, the cause is hardly a node, and the job is held."""
_TRY = "TESSERA_TASK_TRY"
"""The variable in which a task that starts itself again finds the number of its try."""
_REFUSED = 2
"""The exit code for a user's mistake, which another try would only repeat."""


def with_retries(take_seats: Callable[[], int], notify: Callable[[str], None]) -> int:
    """Return the exit code of a job's seats, after further tries. If all fail, the job is back in the queue by then.

    Args:
        take_seats: runs the job's step, and returns its exit code. That of a crash counts as a failure.
        notify: called with each line that the user should see.
    """
    for number in range(1, TRIES + 1):
        code = take_seats()
        if code in (EXIT_CODES["finished"], EXIT_CODES["stopped"], _REFUSED) or INTERRUPTED.is_set():
            return code
        _pause_or_requeue(number, code, notify)
    return code


def retry_alone(start_again: Callable[[], None], notify: Callable[[str], None]) -> None:
    """Do the same for one failed task. `with_retries` would hear of it only when all tasks of its step have ended.

    `start_again` replaces this process. This returns only if no further try follows.
    """
    if INTERRUPTED.is_set():
        return
    number = int(os.environ.get(_TRY, "1"))
    _pause_or_requeue(number, EXIT_CODES["failed"], notify)
    if number < TRIES:
        os.environ[_TRY] = str(number + 1)
        start_again()


def _pause_or_requeue(number: int, code: int, notify: Callable[[str], None]) -> None:
    if number < TRIES:
        notify(f"The command has failed with code {code}. Try {number + 1} of {TRIES} follows in {PAUSE_S:.0f} s.")
        time.sleep(PAUSE_S)
        return
    try:
        _requeue_failed(notify)
    except SlurmError as error:
        notify(f"The job is not requeued. {str(error).rstrip('.')}. To continue, submit the same line again.")


def _requeue_failed(notify: Callable[[str], None]) -> None:
    name = job_name(job_fields())
    if not is_running():
        return
    is_held = count_failure(MAX_FAILED_ATTEMPTS) >= MAX_FAILED_ATTEMPTS
    if is_held:
        notify(
            f"Job {name} has failed in {MAX_FAILED_ATTEMPTS} starts in a row, so it is held. Fix the cause above, and "
            f"then run `scontrol release {name}`."
        )
    else:
        notify(f"Job {name} has failed {TRIES} times on these nodes, so it requeues itself.")
    requeue(name, hold=is_held)
