"""Injected faults, from the driver's side: it injects those that hit itself, and reports all of them."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence

from actors.faults import signals
from actors.faults.log import FaultLog
from actors.interface.fault_schedule import DRIVER, Fault, FaultKind
from actors.interface.status import Event
from actors.run_events.faults import FaultInjected
from orchestrator.run.ending.errors import RunFailedError


class DriverFaults:
    """The driver's part in a fault schedule.

    Args:
        faults: the whole schedule.
        participants: (name, stage, replica) of the participants that the run begins with.
        log: shared with the participants, which inject the other faults.
    """

    def __init__(self, faults: Sequence[Fault], participants: Sequence[tuple[str, int, int]], log: FaultLog) -> None:
        self._faults = tuple(faults)
        self._participants = list(participants)
        self._log = log

    def inject_due(self, step: int, report_event: Callable[[Event], None]) -> None:
        """Inject what hits the driver in `step`, the step under way, and report all faults that have happened."""
        if not self._faults:
            return
        for number, fault in enumerate(self._faults):
            if DRIVER not in fault.who or not self._is_due(fault, step):
                continue
            if self._log.claim(number, DRIVER, FaultInjected(str(fault), "", step)):
                if fault.what is FaultKind.KILL:
                    signals.kill([os.getpid()])
                else:
                    signals.freeze([os.getpid()], fault.seconds)
        for event in self._log.news():
            report_event(event)

    def check_complete(self) -> None:
        """Raise RunFailedError if a fault of the schedule has not happened."""
        missed = self._log.missing(self._faults, self._participants)
        if missed is not None:
            raise RunFailedError(missed)

    def _is_due(self, fault: Fault, step: int) -> bool:
        if step <= 0:
            return False
        if fault.step is not None:
            return step >= fault.step
        return time.time() - self._log.began() >= (fault.second or 0.0)
