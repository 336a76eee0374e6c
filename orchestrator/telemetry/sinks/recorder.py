"""The files of a run: a journal line for each commit and event, and a report that is written regularly.

`Recorder` is the output of `Telemetry` that writes to the report's folder. The *journals* (metrics.jsonl, events.jsonl)
are append-only, and a process that takes over, such as a new driver, rebuilds the report from them. The *ledger* has
the run's *genesis* (its first members and settings) and signed decisions, from which steps that the journal lacks are
filled in. A training may go on as several runs, called *cuts*. They share one report, and `first_era` tells their steps
apart.
"""

from __future__ import annotations

import contextlib
import heapq
import json
import math
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, fields, replace
from functools import partial
from pathlib import Path
from typing import Any

from actors.interface.status import Event, MeshStatus
from actors.run_events.telemetry import EventsSkipped
from actors.shards.profiler import TIMELINE_EVERY
from actors.steps.consensus.commit_record import CommitRecord, StepProfile, StepTimeline
from actors.steps.consensus.proof import ProvenDecision
from actors.steps.shared.round_lengths import is_due
from checkpoint.storage.retry import RetryPolicy
from orchestrator.environment.output.files import Journal
from orchestrator.environment.output.ranges import Ranges
from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.records.genesis import Genesis, LedgerError, RunIdentity
from orchestrator.telemetry.records.run_records import records_class
from orchestrator.telemetry.report.report import MAX_EVENTS, Report
from orchestrator.telemetry.report.snapshot import Position, restore_snapshot, save_snapshot
from orchestrator.telemetry.report.thinned_series import MAX_POINTS
from orchestrator.telemetry.sinks.base import OutputDelayedError
from sharding.plan.pairs import NO_TALLY, PairTally

MIN_REPORT_INTERVAL_S = 10.0
MAX_REPORT_SHARE = 0.05
"""Share of the time that is spent on writing the report. If writing is slow, the interval grows."""
SNAPSHOT_COMMITS = 200
"""A long run stores a snapshot of its report after so many steps. After a kill, the next start reads them again."""
COUNT_S = 2.0
"""The least time between two counts of the served requests."""

# Events that are written in a day. A bound is needed because a stranger's connection attempts cause events.
MAX_EVENT_LINES = 100_000
EVENT_WINDOW_S = 86_400.0


class Recorder:
    """Writes metrics.jsonl, events.jsonl, report.json, report.html and the `RunRecords` into the run's folder.

    The calls are `begin`, then `commit`, `decided`, `event` and `status` in any order, and `close`. Events may also
    precede `begin`. The folder can be in four situations:

    - New, without `resume`: all files begin empty.
    - It has this run, as when a driver attaches. `_open` reads the cache and the journals, and `begin` adds the steps
      that only the ledger has.
    - It has an earlier cut, as after `restarted`. The files go on, and `begin` also adds the missing steps of such
      cuts.
    - It has another training with the same id. Only the genesis shows that, so `begin` drops what `_open` has read.

    *Snapshot* here means the report's cache (`report/snapshot.py`), and not the state of a stage.
    """

    def __init__(
        self,
        report: Report,
        folder: Path,
        *,
        resume: bool = False,
        clock: Callable[[], float] = time.monotonic,
        retry: RetryPolicy | None = None,
    ) -> None:
        self._report = report
        self._folder = folder
        self._clock = clock
        self._retry = retry or RetryPolicy()
        self._lines = 0
        self._lines_since = clock()
        self._closed = False
        self._count_at = 0.0
        self._written: object = None
        """The wait, the served requests and the number of steps when `status` last wrote the report."""
        self._run: RunIdentity | None = None
        self._genesis: Genesis | None = None
        self._own_events = deque[Event](maxlen=MAX_EVENTS)
        """The events of this process before the run has begun. They stay if the files turn out to be of another run."""
        self._next = clock() + MIN_REPORT_INTERVAL_S
        self._open(resume, report.events())

    def _open(self, resume: bool, events: Sequence[Event]) -> None:
        """Open the files, and write the events from before that."""
        self._resumes = resume
        self._position = (resume and restore_snapshot(self._report, self._folder, record_from)) or Position()
        """Where the report's last cached state ends in the journals. `Position` explains the next three attributes."""
        self._commits = self._position.commits
        self._reported = defaultdict(
            Ranges, {era: Ranges.of(ranges) for era, ranges in self._position.reported.items()}
        )
        self._read_cuts = self._position.read_cuts
        self._journal = Journal(self._folder, resume=resume)
        self._events = Journal(self._folder, resume=resume, name=Journal.EVENTS)
        self._journal.known = self._position.steps.end
        self._events.known = self._position.events.end
        self._ledger = records_class()(self._folder, resume=resume)
        if resume:
            try:
                self._read_journals()
            except OSError:
                self._close_files()
                raise
            self._report.incidents.skip_past()
            # An earlier report.json is optional.
            with contextlib.suppress(OSError, LookupError, TypeError, ValueError, RecursionError):
                self._report.restore(json.loads((self._folder / "report.json").read_bytes()))
        for event in events:
            with contextlib.suppress(OutputDelayedError):
                self.event(event)

    def phase(self, text: str) -> None:
        """Write nothing."""

    def commit(self, record: CommitRecord) -> None:
        """Append the step to the journal, and write the report if it is due. Raises OutputDelayedError."""
        with _tried_again():
            try:
                self._journal.append(self._line(record))
            finally:
                self._write_if_due()

    def _line(self, record: CommitRecord) -> dict[str, Any]:
        """Count a record as reported, and return its line for the journal.

        Profiles are most of a line, so a long run writes them only for the steps with timelines.
        """
        self._note_reported(record)
        first = record.step if record.round is None else record.round[0]
        has_profiles = self._commits <= MAX_POINTS or is_due(TIMELINE_EVERY, first - 1, record.step - first + 1)
        profiles = {name: asdict(profile) for name, profile in record.profiles.items()} if has_profiles else {}
        unused = ("local_steps", "round") if record.round is None else ("local_steps",)
        values = {
            name: value for name, value in vars(record).items() if name not in unused and value not in (NO_TALLY, ())
        }
        values |= {name: asdict(value) for name, value in values.items() if isinstance(value, PairTally)}
        return values | {"profiles": profiles, "time": time.time()}

    def begin(self, genesis: Genesis) -> None:
        """Begin the ledger of the run, or go on with it. Raises OutputDelayedError."""
        self._run = RunIdentity.of(genesis)
        self._genesis = genesis
        if self._is_replaced_by(genesis):
            self._close_files()
            self._report.clear()
            self._open(False, [event for event in self._own_events if self._report.add_event(event)])
        with _tried_again():
            self._ledger.begin(genesis)
            self._add_unreported()
            self._write_report()

    def restarted(self) -> None:
        """Prepare for a next `begin` that continues the same training, with other participants and decisions."""
        self._resumes = True
        self._reported.pop(self._report.first_era, None)

    def _is_replaced_by(self, genesis: Genesis) -> bool:
        """Return whether the files are of another training. If the run continues theirs, they make room for it."""
        if not (self._resumes and self._ledger.is_of_other_run(genesis)):
            return False
        return not (self._report.first_era and self._ledger.make_room_for(genesis))

    def recovered(self, slots: Collection[int]) -> None:
        """Add the steps of decisions that another writer has put into the ledger. Raises OutputDelayedError."""
        with _tried_again():
            self._add_earlier_cuts()
            self._add_from_ledger(set(slots).__contains__)
            self._write_report()

    def _add_unreported(self) -> None:
        """Add the ledger's steps that the journal lacks: a killed process may have written only the decision."""
        if self._resumes:
            self._add_earlier_cuts()
            self._add_from_ledger(partial(_is_not_in, self._reported[self._report.first_era]))

    def _add_from_ledger(self, is_wanted: Callable[[int], bool]) -> None:
        with contextlib.suppress(LedgerError):  # it has not begun, or `tessera verify` names the damage
            self._add_steps(self._ledger.select(is_wanted), self._report.first_era)

    def _add_earlier_cuts(self) -> None:
        """Add the steps with which earlier runs of the training have led to the present one."""
        if self._genesis is None or not self._report.first_era:
            return
        runs, sizes = self._ledger.earlier_runs(self._genesis, self._read_cuts)
        for run in runs:
            is_unreported = partial(_is_not_in, self._reported[run.first_era])
            with contextlib.suppress(LedgerError):
                self._add_steps(run.select(is_unreported), run.first_era, run.end)
        self._read_cuts = sizes

    def _add_steps(self, decisions: Iterable[ProvenDecision], offset: int, end: float = math.inf) -> None:
        """Add the unknown steps before `end` of these decisions to report and journal, with `offset` added to their
        era."""
        for line in self._journal.news():  # another writer may have added the same steps
            _read_line(self._add_commit, line)
        for decision in (proven.decision for proven in decisions):
            steps = decision.record.single_steps() if decision.record is not None else ()
            for step in steps:
                record = replace(step, era=step.era + offset) if offset else step
                if record.step < end and self._report.lacks(record) and self._report.add_commit(record):
                    self._journal.append(self._line(record))
            self._reported[offset].add(decision.slot)

    def _note_reported(self, record: CommitRecord) -> None:
        """Count a journaled step, and mark its slot as reported once the last step of the decision is there."""
        self._commits += 1
        is_of_run = record.era >= self._report.first_era  # an earlier cut has had the same slots
        if is_of_run and (record.round is None or record.commit == record.round[1]):
            self._reported[self._report.first_era].add(record.slot)

    def _write_report(self) -> None:
        """Sync the ledger, then write the report.

        After a power cut, the report must not have steps whose decisions were lost.
        """
        try:
            self._ledger.sync()
        finally:
            self._report.write(self._folder)
        if self._report.is_thinned and (self._closed or self._commits >= self._position.commits + SNAPSHOT_COMMITS):
            with contextlib.suppress(OSError):  # the next start then reads more
                self._save_snapshot()

    def _save_snapshot(self) -> None:
        self._journal.sync()
        self._events.sync()
        if self._journal.has_news or self._events.has_news:  # of another writer; they are read at the end
            return
        self._position = replace(
            self._position.at(self._folder, self._journal.known, self._events.known),
            commits=self._commits,
            reported={era: slots.ranges() for era, slots in self._reported.items()},
            read_cuts=self._read_cuts,
        )
        save_snapshot(self._report, self._folder, self._position, time.time())

    def decided(self, proven: ProvenDecision) -> None:
        """Append a decision to the ledger. Raises OutputDelayedError."""
        with _tried_again():
            self._ledger.add(proven)
        if proven.decision.record is None:
            self._reported[self._report.first_era].add(proven.decision.slot)

    def _write_if_due(self) -> None:
        began = self._clock()
        if began < self._next:
            return
        try:
            self._write_report()
        finally:
            took = self._clock() - began
            self._next = self._clock() + max(MIN_REPORT_INTERVAL_S, took / MAX_REPORT_SHARE)

    def status(self, status: MeshStatus) -> None:
        """Count the requests, and write the report of a run that serves or waits. Raises OutputDelayedError."""
        report = self._report
        now = self._clock()
        if self._run is not None and now >= self._count_at:
            report.served = self._ledger.served(self._run)
            self._count_at = now + max(COUNT_S, (self._clock() - now) / MAX_REPORT_SHARE)
        if (state := (report.waiting, report.served, self._commits)) != self._written and now >= self._next:
            with _tried_again():
                self._write_if_due()
                self._written = state

    def event(self, event: Event) -> None:
        """Append the event to the journal. A process that continues the report after a crash reads it from there.

        Raises OutputDelayedError.
        """
        if self._resumes and self._run is None:
            self._own_events.append(event)
        if (now := self._clock()) >= self._lines_since + EVENT_WINDOW_S:
            self._lines = 0
            self._lines_since = now
        self._lines += 1
        if self._lines == MAX_EVENT_LINES + 1:
            hours = (self._lines_since + EVENT_WINDOW_S - now) / 3600
            event = Event.of(EventsSkipped(MAX_EVENT_LINES, hours), event.time, "driver")
        if self._lines <= MAX_EVENT_LINES + 1:
            with _tried_again():
                self._events.append(asdict(event))

    def incident(self, incident: Incident) -> None:
        """Write nothing: the report has all incidents."""

    def _read_journals(self) -> None:
        """Add what other writers have left: a driver before this one, or participants that took over for a while."""
        commits = ((self._add_commit, line) for line in self._journal.news())
        events = ((self._add_event, line) for line in self._events.news())
        for add, line in heapq.merge(commits, events, key=lambda item: _time(item[1]) or 0.0):  # incidents need both
            _read_line(add, line)

    def _add_commit(self, line: Mapping[str, Any]) -> None:
        if self._report.lacks(record := record_from(line)):
            self._report.add_commit(record, _time(line))
            self._note_reported(record)

    def _add_event(self, line: Mapping[str, Any]) -> None:
        if _time(line) is not None:
            self._report.add_event(Event(**line))

    def close(self, outcome: str = "", failure: str = "") -> None:
        """Write the report, including what participants left in the journals. Raises OSError after some tries."""
        if self._closed:  # if this raises, `Telemetry` calls it again
            return
        self._closed = True
        try:
            self._retry.call(self._write_all, lambda error: isinstance(error, OSError))
        finally:
            self._close_files()

    def _close_files(self) -> None:
        self._events.close()
        self._journal.close()
        self._ledger.close()

    def _write_all(self) -> None:
        """Write the report even if a journal cannot be read or written."""
        if self._run is not None:
            self._report.served = self._ledger.served(self._run)
        try:
            self._read_journals()
            self._events.flush()
            self._journal.flush()
            self._ledger.flush()
            self._add_unreported()
        finally:
            self._write_report()


@contextlib.contextmanager
def _tried_again() -> Iterator[None]:
    """Turn an OSError into OutputDelayedError, so that the recorder stays enabled: the disk may have room later."""
    try:
        yield
    except OSError as error:
        raise OutputDelayedError(str(error)) from error


def _read_line(add: Callable[[Mapping[str, Any]], None], line: Mapping[str, Any]) -> None:
    with contextlib.suppress(LookupError, TypeError, ValueError, AttributeError):  # of another version
        add(line)


def _is_not_in(slots: Ranges, slot: int) -> bool:
    return slot not in slots


def _time(line: Mapping[str, Any]) -> float | None:
    at = line.get("time")
    return at if isinstance(at, int | float) else None


def record_from(line: Mapping[str, Any]) -> CommitRecord:
    """Return the record of a journal line. Fields that this version does not know are ignored."""
    values = _known(CommitRecord, line)
    values["boundary_bytes"] = {int(boundary): sent for boundary, sent in values["boundary_bytes"].items()}
    profiles = values.get("profiles", {})
    values["profiles"] = {name: _profile_from(profile) for name, profile in profiles.items()}
    if values.get("round") is not None:
        values["round"] = tuple(values["round"])
    values |= {name: PairTally(**values[name]) for name in ("tally", "validation_tally") if name in values}
    values["set_losses"] = tuple(values.get("set_losses", ()))
    values["metrics"] = tuple(map(tuple, values.get("metrics", ())))
    return CommitRecord(**values)


def _profile_from(plain: Mapping[str, Any]) -> StepProfile:
    values = _known(StepProfile, plain)
    if values.get("timeline") is not None:
        values["timeline"] = StepTimeline(**values["timeline"])
    return StepProfile(**values)


def _known(kind: type[CommitRecord | StepProfile], values: Mapping[str, Any]) -> dict[str, Any]:
    names = {field.name for field in fields(kind)}
    return {key: value for key, value in values.items() if key in names}
