"""Runs the work of a Slurm job so that the job is requeued if the scheduler interrupts it."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Callable

from orchestrator.run.ending.errors import EXIT_CODES, TerminatedError
from orchestrator.run.ending.interrupts import INTERRUPTED, ignored_interrupts, sigterm_raises, sigterm_watched
from orchestrator.run.ending.own_process import SCHEDULER_SIGNALS
from orchestrator.slurm.requeue import Requeuer


def with_requeue(work: Callable[[], int], has_progressed: Callable[[], bool], notify: Callable[[str], None]) -> int:
    """Do the job's work, and requeue the job if the scheduler interrupts it. Return the job's exit code.

    The last checkpoint may take longer than Slurm waits, so its SIGTERM is answered at once, while the work goes on.
    """
    requeuer = Requeuer(notify, has_progressed)
    with sigterm_raises(), contextlib.ExitStack() as watching:
        try:
            watching.enter_context(sigterm_watched(requeuer.decide))
            signal.pthread_sigmask(signal.SIG_UNBLOCK, SCHEDULER_SIGNALS)  # see `orchestrator.__main__`
            code = work()
        except TerminatedError:
            INTERRUPTED.set()
            code = EXIT_CODES["stopped"]
        with ignored_interrupts():
            watching.close()
            if code and INTERRUPTED.is_set():
                requeuer.decide()
                return code
    return 0 if code == EXIT_CODES["stopped"] else code  # a run that its owner has stopped is no failed job
