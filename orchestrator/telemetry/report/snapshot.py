"""Caches the state of a long run's report, so that the next process need not read its journals whole.

A report is rebuilt from its *journals*, which have a line for each step and event. Reading them whole takes long for a
long run. So the recorder regularly saves the report's state together with its `Position` in the journals, and the next
process reads on from there. This is not the snapshot of a stage.

A cache that is missing, damaged, of another release or of other journals is ignored, and the journals
are then read whole. An incident that was still going on is saved as ended.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from fractions import Fraction
from functools import cache, partial
from operator import attrgetter
from pathlib import Path
from types import GenericAlias
from typing import Any

import msgpack
from pydantic import TypeAdapter

from actors.interface.status import Event
from actors.steps.consensus.commit_record import CommitRecord, StepProfile
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.environment.installation.versions import version_line
from orchestrator.environment.output.files import Journal, JournalPrefix, placed_lines
from orchestrator.telemetry.incidents.incident import Incident, Notice
from orchestrator.telemetry.profile.run_profile import Period
from orchestrator.telemetry.report.pace import Decided
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.report.step_series import PAGE_STEPS, Timed
from orchestrator.telemetry.report.thinned_series import Key
from sharding.plan.pairs import PairTally

NAME = "report.cache"
ReadRecord = Callable[[Mapping[str, Any]], CommitRecord]

STATE: dict[str, Any] = {
    "newest": CommitRecord | None,
    "padding_share": float,
    "_checkpoint": tuple[int, int] | None,
    "_timeline": CommitRecord | None,
    "_events_dropped": int,
    "_codec_check": dict[str, Any] | None,
    "_data": list[str],
    "_convicted": dict[str, dict[str, Any]],
    "_disputed": dict[str, dict[str, Any]],
    "_tolerated_liars": int,
    "_largest_share": tuple[float, str] | None,
    "pace._recent": list[Decided],
    "pace._earlier_steps": int,
    "pace._earlier_s": float,
    "pace._has_paused": bool,
    "_profile.participants": dict[str, StepProfile],
    "_profile._period": Period,
    "_profile._newest": tuple[int, int],
    "_profile._boundary_bytes": int,
    "_profile._averaging_bytes": int,
    "_profile._seconds": float,
    "_profile._first": tuple[int, int] | None,
    "_profile._shortages": dict[str, tuple[float, float]],
    "_series._steps._points": dict[Key, Timed],
    "_series._steps.every": int,
    "_series._closing._points": dict[Key, Timed],
    "_series._closing.every": int,
    "_series._validation._points": dict[Key, float],
    "_series._validation.every": int,
    "_series._tallies": dict[Key, PairTally],
    "_series._set_losses": dict[Key, tuple[float, ...]],
    "_series._present._edges": list[int],
    "_series._eras": dict[int, int],
    "_series._newest_era": int,
    "_series.steps_lost": int,
    "_series.sums.steps": int,
    "_series.sums.tokens": int,
    "_series.sums.averaging_bytes": int,
    "_series.sums.control_bytes": int,
    "_series.sums.direct_bytes": int,
    "_series.sums.dropped_tokens": int,
    "_series.sums.codec_steps": set[int],
    "_series.sums.seconds": Fraction,
    "_series.sums.boundary_bytes": Counter[str],
    "_series.sums.microbatches": Counter[str],
}
"""The attributes of a `Report` that follow from its journals, with their types. `_Snapshot` has the rest."""


@dataclass
class Position:
    """What a recorder has read and written."""

    steps: JournalPrefix = field(default_factory=JournalPrefix)
    events: JournalPrefix = field(default_factory=JournalPrefix)
    pages: dict[int, tuple[int, int]] = field(default_factory=dict)
    """The offsets between which the lines of each page of the `StepTable` are."""
    commits: int = 0
    """The number of steps that the recorder has journaled or read."""
    reported: dict[int, list[tuple[int, int]]] = field(default_factory=dict)
    """For each run of the training, by its first era: the ranges of slots whose steps are all in the journal."""
    read_cuts: dict[str, int] = field(default_factory=dict)
    """Folder name -> size of its ledger when last read, for each earlier run (*cut*) of this training."""

    def at(self, folder: Path, steps: int, events: int) -> Position:
        """Return this position, advanced to the given offsets in the two journals. Raises OSError."""
        pages = dict(self.pages)
        for start, end, line in placed_lines(folder / Journal.NAME, self.steps.end, steps):
            if isinstance(step := line.get("step"), int):
                pages[step // PAGE_STEPS] = pages.get(step // PAGE_STEPS, (start, end))[0], end
        prefixes = JournalPrefix.of(folder / Journal.NAME, steps), JournalPrefix.of(folder / Journal.EVENTS, events)
        return replace(self, steps=prefixes[0], events=prefixes[1], pages=pages)


@dataclass
class _Snapshot:
    position: Position
    events: list[Event]
    incidents: list[Notice]
    incidents_dropped: int
    waiting_events: list[Event]


@cache
def _adapter() -> TypeAdapter[Any]:
    shape: Any = GenericAlias(tuple, (_Snapshot, *STATE.values()))
    return TypeAdapter(shape)


def save_snapshot(report: Report, folder: Path, position: Position, now: float) -> None:
    """Store a report that has just what its journals have up to a position. A failure only slows the next start."""
    history = report.incidents.history
    incidents = [_settled(incident, now) for incident in history.incidents]
    snapshot = _Snapshot(position, report.events(), incidents, history.dropped, report.incidents.waiting_events)
    with contextlib.suppress(OSError, ValueError, TypeError, OverflowError):
        values = _adapter().dump_python((snapshot, *attrgetter(*STATE)(report)), warnings=False)
        data = msgpack.packb((version_line(), values), default=list)
        with atomic_write(folder / NAME, 0o644) as file:
            file.write(data)


def _settled(incident: Incident, now: float) -> Notice:
    """Return an incident as a notice with its final sentence, which has ended and was already shown."""
    return Notice(
        began=incident.time,
        severity=incident.severity,
        participant=incident.participant,
        ended=now if incident.ended is None else incident.ended,
        is_settled=True,
        cut_short=incident.cut_short or incident.ended is None,
        told=2,
        after_step=incident.after_step,
        change=incident.change,
        text=incident.sentence,
    )


def restore_snapshot(report: Report, folder: Path, read: ReadRecord) -> Position | None:
    """Put the stored state into a report without steps, and return its position; None if there is none that fits."""
    try:
        release, values = msgpack.unpackb((folder / NAME).read_bytes(), use_list=False, strict_map_key=False)
        snapshot, *state = _adapter().validate_python(values)
        position: Position = snapshot.position
        fits = position.steps.is_of(folder / Journal.NAME) and position.events.is_of(folder / Journal.EVENTS)
    except OSError, ValueError, TypeError, ArithmeticError, msgpack.UnpackException:
        return None
    if not fits or release != version_line() or report.newest is not None:
        return None
    report.add_past_events(snapshot.events)
    for path, value in zip(STATE, state, strict=True):
        owner, _, name = path.rpartition(".")
        setattr(attrgetter(owner)(report) if owner else report, name, value)
    report.incidents.history.add_past(snapshot.incidents, snapshot.incidents_dropped)
    for event in snapshot.waiting_events:
        report.incidents.add(event)
    report.go_on_after(position.pages, partial(_records_of_page, folder, position.pages, read))
    return position


def _records_of_page(
    folder: Path, pages: Mapping[int, tuple[int, int]], read: ReadRecord, number: int
) -> Iterator[CommitRecord]:
    for _, _, line in placed_lines(folder / Journal.NAME, *pages[number]):
        with contextlib.suppress(LookupError, TypeError, ValueError, AttributeError):  # of another version
            if line["step"] // PAGE_STEPS == number:
                yield read(line)
