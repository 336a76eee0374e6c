"""The driver's part in a simulated run's scenario: the faults that hit itself, and the joins and leaves.

`tessera simulate` can follow a schedule of faults and of churn. `RunMonitor` calls `inject_due` and `perform_due` after
each round of polls. `check_complete` fails a run that has ended before its schedule was carried out.
"""

from __future__ import annotations

import os
import queue
import threading
import time
from collections.abc import Callable, Sequence

from actors.faults import signals
from actors.faults.log import FaultLog
from actors.interface.errors import reason
from actors.interface.fault_schedule import DRIVER, Fault, FaultKind
from actors.interface.status import Event
from actors.run_events.base import RunEvent
from actors.run_events.driver import NewcomerFailed, NewcomerStarted, ParticipantKilled
from actors.run_events.faults import FaultInjected
from orchestrator.config.run_config import RunConfig
from orchestrator.config.scenarios.churn import SPARE, ChurnAction, ChurnEvent
from orchestrator.run.cluster.machines import NoRoomError
from orchestrator.run.ending.errors import RunFailedError
from orchestrator.run.participants.launcher import LaunchedParticipant, create_newcomer, start_newcomer
from orchestrator.run.participants.report import ReportOpener


class DriverFaults:
    """Injects the faults of a schedule that hit the driver, and reports all of them.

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


class ScheduledChurn:
    """Performs the churn schedule of a run.

    Args:
        config: of the run.
        report: opens the run's report, for newcomers.
        started: all participants that the driver started; newcomers are appended to it.
        schedule: what is to happen.
    """

    def __init__(
        self,
        config: RunConfig,
        report: ReportOpener,
        started: list[LaunchedParticipant],
        schedule: Sequence[ChurnEvent],
    ) -> None:
        self._config = config
        self._report = report
        self._started = started
        self._waiting = list(schedule)
        self._training_since: float | None = None
        """Monotonic clock in seconds at the first commit."""
        self._newcomer_count = 0
        self._newcomers: dict[str, LaunchedParticipant] = {}
        """newcomer-N -> the participant, once it has started."""
        self._events: queue.SimpleQueue[RunEvent] = queue.SimpleQueue()
        """The queue of events, filled by the threads that start newcomers."""

    def perform_due(self, step: int, report_event: Callable[[RunEvent], None]) -> None:
        """Perform what is due in `step`, the step under way, or at this time, counted from the first commit."""
        now = time.monotonic()
        if step > 0 and self._training_since is None:
            self._training_since = now
        for event in list(self._waiting):
            if self._is_due(event, step, now):
                self._waiting.remove(event)
                self._perform(event)
        while not self._events.empty():
            report_event(self._events.get())

    def check_complete(self) -> None:
        """Raise RunFailedError if an event scheduled for a step has not happened.

        Events scheduled by time do not count: the length of a run is not known in advance.
        """
        missed = ", ".join(str(event) for event in self._waiting if event.step is not None)
        if missed:
            raise RunFailedError(f"The run ended before these scheduled changes: {missed}")

    def _is_due(self, event: ChurnEvent, step: int, now: float) -> bool:
        if self._training_since is None:
            return False
        elapsed = now - self._training_since
        due = step >= event.step if event.step is not None else elapsed >= (event.second or 0.0)
        return due and (event.action is ChurnAction.JOIN or self._find(event.participant) is not None)

    def _perform(self, event: ChurnEvent) -> None:
        if event.action is ChurnAction.JOIN:
            self._join(spare=event.participant == SPARE)
            return
        participant = self._find(event.participant)
        assert participant is not None
        if event.action is ChurnAction.LEAVE:
            participant.actor.leave.remote("asked by the churn schedule")
        else:
            self._events.put(ParticipantKilled(participant.spec.name, participant.spec.stage.index))
            participant.kill()

    def _find(self, name: str) -> LaunchedParticipant | None:
        """Return a participant by its name or as newcomer-N; None for a newcomer that has not started yet."""
        named = (participant for participant in list(self._started) if participant.spec.name == name)
        return self._newcomers.get(name) or next(named, None)

    def _join(self, *, spare: bool) -> None:
        """Create a newcomer and start it in a thread, so that the run is still monitored."""
        self._newcomer_count += 1
        try:
            newcomer = create_newcomer(self._config, self._report, self._newcomer_count, spare=spare)
        except NoRoomError as error:
            self._events.put(NewcomerFailed(f"newcomer-{self._newcomer_count}", str(error)))
            return
        others = list(self._started)
        self._started.append(newcomer)  # before it has started, so that it is ended with the run in any case
        threading.Thread(target=self._start, args=(self._newcomer_count, newcomer, others), daemon=True).start()

    def _start(self, number: int, newcomer: LaunchedParticipant, others: list[LaunchedParticipant]) -> None:
        try:
            start_newcomer(self._config, newcomer, others)
        except Exception as error:  # the run continues without it, whatever went wrong
            self._events.put(NewcomerFailed(newcomer.spec.name, reason(error)))
            newcomer.kill()
            return
        self._newcomers[f"newcomer-{number}"] = newcomer
        self._events.put(NewcomerStarted(newcomer.spec.name))
