"""When this job reaches its time limit. An administrator may move that while the job runs."""

from __future__ import annotations

import contextlib
import math
import os
import threading
from datetime import datetime

from orchestrator.slurm.job import SlurmError, job_fields

REFRESH_S = 300.0
"""Centres ask their users not to call the controller more often than every few minutes."""


class TimeLimit:
    """Asks Slurm for the job's `EndTime` now and then, in a thread, since a busy controller takes minutes to answer."""

    def __init__(self) -> None:
        at_start = os.environ.get("SLURM_JOB_END_TIME", "")  # Slurm sets it since 23.02
        self._ends_at = float(at_start) if at_start.isdecimal() else math.inf
        self._asked_at = -math.inf
        self._asking: threading.Thread | None = None

    def ends_at(self, now: float) -> float:
        """Return the Unix time as last heard, at once. It is infinite while it is unknown, and outside a job."""
        ends_at = self._ends_at
        is_busy = self._asking is not None and self._asking.is_alive()
        if os.environ.get("SLURM_JOB_ID") and not is_busy and abs(now - self._asked_at) >= REFRESH_S:
            self._asked_at = now
            self._asking = threading.Thread(target=self._ask, name="time limit", daemon=True)
            self._asking.start()
        return ends_at

    def _ask(self) -> None:
        with contextlib.suppress(SlurmError, KeyError):  # the last answer stays
            text = job_fields()["EndTime"]
            try:
                self._ends_at = datetime.fromisoformat(text).timestamp()
            except ValueError:  # such as `Unknown`
                self._ends_at = math.inf
