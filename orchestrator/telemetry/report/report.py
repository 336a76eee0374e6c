"""The report of a run: `report.json` for programs and `report.html` for a browser."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from actors.interface.status import Event, ParticipantStatus
from actors.run_events.membership import MemberDied, MemberJoined, MemberLeft
from actors.run_events.participant import PeerUnreachable
from actors.run_events.planning import RolledBack, ViewChanged
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.installation.versions import versions
from orchestrator.telemetry.format.files import dump, plain, write_atomic
from orchestrator.telemetry.incidents.log import IncidentLog
from orchestrator.telemetry.page.html import render_page
from orchestrator.telemetry.profile.run_profile import RunProfile, newest_timeline
from orchestrator.telemetry.report.participant_timelines import ParticipantTimelines
from orchestrator.telemetry.report.totals import totals

SCHEMA = "tessera.report/1"
MAX_EVENTS = 10_000
"""Events in a report. The oldest are dropped first."""
EVENT_KEYS = ("time", "kind", "participant", "detail", "data")
MAX_HEARD = 2 * MAX_EVENTS
SHARED_FACTS = frozenset(
    one.__name__ for one in (MemberDied, MemberJoined, MemberLeft, PeerUnreachable, RolledBack, ViewChanged)
)
"""Events that every participant reports."""
SAME_FACT_S = 60.0
"""Those with equal content are the same within this time."""
OUTCOMES = ("finished", "failed", "stopped")


class Report:
    """Collects commit records in any order and builds the report from them at any time.

    Records are identified by (step, commit). A repeat is ignored; a different record with the same key replaces the old
    one. The first record of a later era means a rollback: it removes all earlier records from its step on, and those
    steps count as lost. Reports of `tessera reference` have no participants.
    """

    def __init__(
        self,
        run_id: str,
        command: str = "",
        config: Mapping[str, Any] | None = None,
        *,
        participants: int = 0,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.run_id = run_id
        self._command = command
        self._config: dict[str, Any] = plain(dict(config or {}))
        self._clock = clock
        self._records: dict[tuple[int, int], tuple[CommitRecord, float]] = {}
        self._events: dict[tuple[float, str, str, str], Event] = {}
        self._heard: dict[tuple[float, str, str, str], None] = {}
        """Keys of the newest events, those that are not kept included."""
        self._facts: dict[tuple[str, str], Event] = {}
        """Name and data of the newest events -> the first event that has told it."""
        self._eras: dict[int, int] = {}
        """Era -> its first step."""
        self._steps_lost = 0
        self._lanes = ParticipantTimelines()
        self._profile = RunProfile(self._config.get("codec"))
        self._started = clock()
        self.incidents = IncidentLog(self._started, participants)
        self._ended: float | None = None
        self._outcome: str | None = None
        self._failure = ""

    def add_commit(self, record: CommitRecord, at: float | None = None) -> bool:
        """Add a record received at this Unix time, by default now. Return False if it is already known."""
        key = (record.step, record.commit)
        known = self._records.get(key)
        if known is not None and _same(known[0], record):
            return False
        if any(record.era < era and record.step >= step for era, step in self._eras.items()):
            return False
        self._begin_era(record)
        time = self._clock() if at is None else at
        self._records[key] = (record, time)
        self.incidents.add_commit(record, time)
        if known is None:
            self._profile.add(record)
        return True

    def lacks(self, record: CommitRecord) -> bool:
        """Whether no record of this commit is known, or only one from before a rollback."""
        known = self._records.get((record.step, record.commit))
        return known is None or known[0].era < record.era

    def _begin_era(self, record: CommitRecord) -> None:
        """Remove the records that a rollback has made obsolete."""
        if record.era == 0 or self._eras.get(record.era, record.step + 1) <= record.step:
            return
        self._eras[record.era] = record.step
        obsolete = [key for key, (old, _) in self._records.items() if old.era < record.era and key[0] >= record.step]
        self._steps_lost += sum(not validates_only(self._records[key][0]) for key in obsolete)
        for key in obsolete:
            del self._records[key]

    def add_event(self, event: Event) -> bool:
        """Add an event. Return False if it is already known, also from another participant."""
        key = (event.time, event.kind, event.participant, event.detail)
        if key in self._heard:
            return False
        self._heard[key] = None
        # which participants say something may matter there; the clock of their machine may be ahead
        self.incidents.add(dataclasses.replace(event, time=min(event.time, self._clock())))
        if len(self._heard) > MAX_HEARD:
            del self._heard[next(iter(self._heard))]
        if self._is_known(event):
            return False
        self._events[key] = event
        if len(self._events) > MAX_EVENTS:
            del self._events[next(iter(self._events))]
        return True

    def _is_known(self, event: Event) -> bool:
        """Return whether another participant has told the same shortly before: 300 tell of each member that joins."""
        if event.name not in SHARED_FACTS:
            return False
        fact = (event.name, repr(event.data))
        known = self._facts.pop(fact, event)
        is_known = known.participant != event.participant and abs(event.time - known.time) < SAME_FACT_S
        self._facts[fact] = known if is_known else event
        if len(self._facts) > MAX_EVENTS:
            del self._facts[next(iter(self._facts))]
        return is_known

    def set_participants(self, participants: Iterable[ParticipantStatus], at: float | None = None) -> None:
        """Update the participants. Their earlier states stay in the timeline."""
        self._lanes.update(participants, self._clock() if at is None else at)

    def finish(self, outcome: str, failure: str = "") -> None:
        """Set the outcome: finished, failed or stopped. Raises ValueError for any other."""
        if outcome not in OUTCOMES:
            raise ValueError(f"outcome {outcome!r} is not one of {', '.join(OUTCOMES)}")
        self._outcome, self._failure = outcome, failure
        self._ended = self._clock()
        self._lanes.close(self._ended)

    def records(self) -> list[CommitRecord]:
        """Return all records by step and commit."""
        return [self._records[key][0] for key in sorted(self._records)]

    def events(self) -> list[Event]:
        """Return all events by time."""
        return sorted(self._events.values(), key=lambda event: event.time)

    def to_dict(self) -> dict[str, Any]:
        """Return the content of report.json as JSON types."""
        ordered = [self._records[key] for key in sorted(self._records)]
        steps = [_step(record, at) for record, at in ordered if not validates_only(record)]
        validation = [
            {"step": record.step, "loss": record.validation_loss}
            for record, _ in ordered
            if record.validation_loss is not None
        ]
        bottleneck = self._profile.bottleneck
        document = {
            "schema": SCHEMA,
            "run_id": self.run_id,
            "command": self._command,
            "started": self._started,
            "ended": self._ended,
            "config": self._config,
            "versions": versions(),
            "participants": self._lanes.to_list(self._profile.participants),
            "max_model_share": self._lanes.max_share,
            "bottleneck": bottleneck.to_dict() if bottleneck is not None else None,
            "timeline": newest_timeline([record for record, _ in ordered]),
            "steps": steps,
            "validation": validation,
            "events": [{key: getattr(event, key) for key in EVENT_KEYS} for event in self.events()],
            "incidents": self.incidents.to_list(),
            "totals": totals(steps, validation)
            | {"steps_lost": self._steps_lost, "outcome": self._outcome, "failure": self._failure},
        }
        clean: dict[str, Any] = plain(document)
        return clean

    def write(self, folder: Path | str) -> None:
        """Write report.json and report.html atomically."""
        document = self.to_dict()
        write_atomic(Path(folder) / "report.json", dump(document))
        write_atomic(Path(folder) / "report.html", render_page(document))


def _same(one: CommitRecord, other: CommitRecord) -> bool:
    """Whether two records are equal, with NaN equal to NaN: a diverged run reports it repeatedly."""
    return one == other or repr(one) == repr(other)


def validates_only(record: CommitRecord) -> bool:
    """Whether this is the closing record, which trained nothing and only validates the final parameters."""
    return record.loss is None and record.tokens == 0


def _step(record: CommitRecord, at: float) -> dict[str, Any]:
    return {
        "step": record.step,
        "commit": record.commit,
        "time": at,
        "loss": record.loss,
        "grad_norm": record.grad_norm,
        "clip_factor": record.clip_factor,
        "lr": record.lr,
        "tokens": record.tokens,
        "seconds": record.seconds,
        "work_seconds": record.work_seconds,
        "boundary_bytes": sum(record.boundary_bytes.values()),
        "boundary_bytes_by_boundary": dict(sorted(record.boundary_bytes.items())),
        "averaging_bytes": record.averaging_bytes,
        "control_bytes": record.control_bytes,
        "leader": record.leader,
        "view": record.view,
        "era": record.era,
        "stages": record.stages,
        "counted": record.counted,
        "hashes": record.hashes,
        "throughput": record.throughput,
    }
