"""Turns the events of many participants into incidents, in the order of time."""

from __future__ import annotations

import heapq
import itertools
from typing import Any

from actors.interface.status import Event
from actors.run_events.base import RunEvent
from actors.run_events.driver import (
    NewcomerFailed,
    NewcomerStarted,
    ParticipantAnswers,
    ParticipantKilled,
    ParticipantLost,
)
from actors.run_events.faults import FaultInjected
from actors.run_events.leadership import StepPaused, StepResumed
from actors.run_events.membership import MemberDied, MemberJoined, MemberLeft
from actors.run_events.parameters import SnapshotRestored, StateFetched
from actors.run_events.participant import LeaveAnnounced, ProcessRestarted, StageRequested, StageServed, StateDropped
from actors.run_events.planning import RollbackProposed, RolledBack, ViewChanged
from actors.run_events.run_end import ParticipantLeft, RunFinished
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.telemetry.incidents.arrivals import Arrivals
from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.incidents.notices import Notices
from orchestrator.telemetry.incidents.outages import Outages, in_few_lines
from orchestrator.telemetry.incidents.pauses import Pauses
from orchestrator.telemetry.incidents.run_history import RunHistory, StepTime

FOLLOWED: dict[str, type[RunEvent]] = {
    one.__name__: one
    for one in (
        FaultInjected, LeaveAnnounced, MemberDied, MemberJoined, MemberLeft, NewcomerFailed, NewcomerStarted,
        ParticipantAnswers, ParticipantKilled, ParticipantLeft, ParticipantLost, ProcessRestarted, RollbackProposed,
        RolledBack, RunFinished, SnapshotRestored, StageRequested, StageServed, StateDropped, StateFetched, StepPaused,
        StepResumed, ViewChanged,
    )
}  # fmt: skip
"""Events that are parts of larger incidents, by name."""
REORDER_S = 1.0
"""Events wait this long for earlier ones of other participants. Less: causes come after their effects. More: the user
reads everything later."""
MAX_WAITING = 4096
"""Beyond this, the earliest do not wait any longer: a journal that is read brings a whole run at once."""


class IncidentLog:
    """Pure: the caller passes the time. Bounded by the number of participants and `MAX_INCIDENTS`.

    Args:
        began: when the user started the run, Unix time in seconds as everywhere here.
        expected: participants that the run begins with; 0 if that is not known.
    """

    def __init__(self, began: float, expected: int = 0) -> None:
        self._waiting: list[tuple[float, int, Event | StepTime]] = []
        self._count = itertools.count()
        self._history = RunHistory()
        self._notices = Notices(self._history)
        self._arrivals = Arrivals(self._history, began, expected)
        self._outages = Outages(self._history)
        self._pauses = Pauses(self._history)

    def add(self, event: Event) -> None:
        """Take an event. Several participants may report the same."""
        self._wait(event.time, event)

    def add_commit(self, record: CommitRecord, at: float) -> None:
        """Take a committed step."""
        first, end = record.round or (record.step, record.step + 1)
        if record.step + 1 == end:
            self._wait(at, StepTime(record.step, record.tokens, record.seconds, end - first))

    def _wait(self, at: float, item: Event | StepTime) -> None:
        heapq.heappush(self._waiting, (at, next(self._count), item))
        if len(self._waiting) > MAX_WAITING:
            at, _, item = heapq.heappop(self._waiting)
            self._take(at, item)

    @property
    def dropped(self) -> int:
        """Number of old incidents that are not kept."""
        return self._history.dropped

    def advance(self, now: float) -> list[Incident]:
        """Return the incidents that a user should read now: those that have ended, and once those that last."""
        while self._waiting and self._waiting[0][0] <= now - REORDER_S:
            at, _, item = heapq.heappop(self._waiting)
            self._take(at, item)
        self._notices.advance(now)
        self._settle(now - REORDER_S)
        return self._news(now)

    def skip_past(self) -> None:
        """What was added so far is from the journals of an earlier process: it stays in the report, and is no news."""
        while self._waiting:
            at, _, item = heapq.heappop(self._waiting)
            self._take(at, item)
        self._notices.forget()
        for incident in self._history.incidents:
            if incident.ended is not None:
                incident.told = 2

    def finish(self, now: float) -> list[Incident]:
        """Return what was not told yet. The run has ended."""
        news = self.advance(now + REORDER_S)
        for incident in self._history.incidents:
            if incident.ended is None:
                incident.ended, incident.cut_short = now, True
            incident.is_settled = True
        return [*news, *self._news(now)]

    def to_list(self) -> list[dict[str, Any]]:
        """Return all incidents for report.json, by time."""
        return [incident.to_dict() for incident in sorted(self._history.incidents, key=lambda one: one.time)]

    def _take(self, at: float, item: Event | StepTime) -> None:
        """Take an event or a commit whose turn it is."""
        if isinstance(item, StepTime):
            self._history.steps.add(item, at)
            self._settle(at, committed=True)
            return
        self._settle(at)
        self._notices.take(at, item)
        try:
            event = FOLLOWED[item.name](**item.data)
        except (LookupError, TypeError):  # not followed, or written by another version
            return
        for part in (self._arrivals, self._outages, self._pauses):
            part.take(at, item.participant, event)

    def _settle(self, now: float, *, committed: bool = False) -> None:
        self._outages.advance(now, committed)
        self._pauses.advance(now, committed)

    def _news(self, now: float) -> list[Incident]:
        return in_few_lines(self._history.news(now))
