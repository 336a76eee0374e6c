"""Writes the run's report when no driver does: one of the participants takes over.

A new driver fetches the signed records from that participant's node. If its disk is lost too, the record of a join or
a leave may be gone, and a public page then shows no further steps until the next resume.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from actors.faults.log import FaultLog
from actors.interface.report_sink import ReportSink
from actors.interface.spec import ParticipantSpec
from actors.interface.status import Event, MeshStatus, RunPhase
from actors.participant.event_log import EventLog
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.proof import ProvenDecision


class ReportedRuntime(Protocol):
    """The part of `ParticipantRuntime` that the reporter uses."""

    log: EventLog

    @property
    def keeps_report(self) -> bool:
        """Whether this participant writes the report when no driver does."""

    @property
    def failure(self) -> str:
        """Why the run failed here; empty otherwise."""

    def fetch_details(self, era: int, step: int) -> None:
        """Request the missing details of the records from a step on."""

    def phase(self) -> RunPhase:
        """Return how far the run is here."""

    def status(self) -> MeshStatus:
        """Return the state of the whole run as this participant sees it."""


@dataclass(frozen=True)
class RunEnd:
    """How the run ended at this participant."""

    phase: RunPhase
    failure: str
    status: MeshStatus


@dataclass(frozen=True)
class ReportSnapshot:
    """What a participant knows and has not written yet. It does not change while a thread writes it."""

    keeps_report: bool
    records: tuple[CommitRecord, ...]
    decisions: tuple[ProvenDecision, ...]
    events: tuple[tuple[int, Event], ...]
    """Each with its number."""
    end: RunEnd | None


class FallbackReporter:
    """Writes the report if this participant is the view's first reachable member, or else leaves events for that one.

    So the report continues if a driver and a participant are lost together. Participants of one machine share the
    folder: each continues where another one stopped.

    Args:
        spec: the participant.
    """

    def __init__(self, spec: ParticipantSpec) -> None:
        self._spec = spec
        self._sink: ReportSink | None = None
        self._newest = (0, -1)
        """Era and step of the newest record that is written."""
        self._slot = -1
        """The slot of the newest decision that is written."""
        self._event = 0
        """Number of the newest event that is written."""
        self._done = False
        self._faults = FaultLog(Path(spec.faults_folder)) if spec.faults else None
        self._fault_events: list[Event] = []
        """Injected faults that are not written yet."""

    def snapshot(self, runtime: ReportedRuntime) -> ReportSnapshot | None:
        """Return what has to be written, None if there is nothing to do. Called in the event loop."""
        if self._spec.sink is None or self._done:
            return None
        log = runtime.log
        end = None
        keeps_report = runtime.keeps_report
        era = self._newest[0]
        step = self._newest[1] + 1
        if keeps_report and log.lacking(era, step):
            runtime.fetch_details(era, step)
        if log.ended_at is not None and keeps_report and not log.lacking(era, step):
            end = RunEnd(runtime.phase(), runtime.failure, runtime.status())
        records, decisions = log.for_report(era, step, self._slot)
        events = tuple(entry for entry in log.events if entry[0] > self._event)
        return ReportSnapshot(keeps_report, records, decisions, events, end)

    def write(self, news: ReportSnapshot) -> None:
        """Write a snapshot; called in a thread. After an error, the next snapshot has the same news again."""
        opener = self._spec.sink
        assert opener is not None, "without a sink there is no snapshot"
        if news.keeps_report:
            if self._sink is None:
                self._sink = opener()
            self._write(self._sink, news)
        elif news.events:
            opener.leave_events([event for _, event in news.events])
        self._event = max((number for number, _ in news.events), default=self._event)

    def _write(self, sink: ReportSink, news: ReportSnapshot) -> None:
        for record in news.records:
            sink.commit(record)
            self._newest = max(self._newest, (record.era, record.step))
        for proven in news.decisions:
            sink.decided(proven)
            self._slot = max(self._slot, proven.decision.slot)
        self._fault_events += self._faults.news() if self._faults is not None else ()
        for event in [*(event for _, event in news.events), *self._fault_events]:
            sink.event(event)
        self._fault_events.clear()
        if news.end is not None:
            sink.status(news.end.status)
            sink.finish(*self._outcome(news.end))
            self._done = True

    def _outcome(self, end: RunEnd) -> tuple[str, str]:
        """Return outcome and failure. A finished run in which a scheduled fault never happened has failed."""
        if end.phase != RunPhase.FINISHED:
            return end.phase, end.failure
        missing = self._faults.missing(self._spec.faults, self._spec.places) if self._faults is not None else None
        return (end.phase, "") if missing is None else (RunPhase.FAILED, missing)
