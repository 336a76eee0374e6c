"""The report of a run: `report.json` for programs and `report.html` for a browser.

`Telemetry` feeds a `Report` with every commit, event and status, and the recorder calls `write` regularly. The recorder
also appends commits and events to *journals*, from which a later process rebuilds the report. An *era* counts the run's
rollbacks. In a long run the steps are *thinned*: only some records are kept, but the totals count all.

A `Report` does not always begin with its run:

- A new process takes over. The recorder fills the report from a cache (`snapshot.py`, which also sets private
  attributes by name), replays the journals, and calls `restore` for what only report.json has.
- The driver starts the run again (`restarted`). The new run's eras are offset by `first_era`, so that its steps replace
  those that were given up.
- The folder turns out to have another run with this id. The recorder then calls `clear`.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from actors.interface.status import Event, ParticipantStatus
from actors.run_events.checkpoints import CheckpointCompleted
from actors.run_events.checks import MemberConvicted, PartDisputed, RoundDisputed, WorkDisputed
from actors.run_events.codec import CodecChecked
from actors.run_events.driver import DataFound
from actors.run_events.errors import PartRaised
from actors.run_events.liars import LiarsNotTolerated, LiarsTolerated
from actors.run_events.membership import MemberDied, MemberJoined, MemberLeft
from actors.run_events.participant import PeerUnreachable
from actors.run_events.planning import RolledBack, ViewChanged
from actors.run_events.run_end import LessonLearned, StoppedEarly
from actors.run_events.shares import SiteAboveShare
from actors.run_events.steering import SamplesSkipped, SettingsSteered, SpikeSkipped, SpikeTrained
from actors.steps.consensus.commit_record import CommitRecord
from checkpoint.format.names import CheckpointId
from orchestrator.environment.installation.versions import versions
from orchestrator.environment.output.evaluations import read_figures
from orchestrator.environment.output.files import Journal, dump, plain, write_atomic
from orchestrator.environment.output.shareable import shareable_report
from orchestrator.migrations.reports import completed_report
from orchestrator.telemetry.format.changes import ShownChange, shown_changes
from orchestrator.telemetry.format.padding import padding_after
from orchestrator.telemetry.format.style import style_of
from orchestrator.telemetry.incidents.absence_style import absences_under
from orchestrator.telemetry.incidents.log import IncidentLog
from orchestrator.telemetry.page.html import render_page
from orchestrator.telemetry.profile.bottleneck import Bottleneck, codec_of
from orchestrator.telemetry.profile.run_profile import RunProfile, newest_timeline
from orchestrator.telemetry.records.eras import first_era
from orchestrator.telemetry.report.history import EarlierStep, read_history
from orchestrator.telemetry.report.pace import Pace
from orchestrator.telemetry.report.participant_timelines import ParticipantTimelines
from orchestrator.telemetry.report.step_series import StepSeries
from orchestrator.telemetry.report.totals import StepSums, totals
from sharding.plan.steering import Change

SCHEMA = "tessera.report/1"
MAX_EVENTS = 10_000
"""Events in a report. The oldest are dropped first."""
MAX_EVENTS_THINNED = 1000
"""The most events in a report whose steps are thinned."""
EVENT_KEYS = ("time", "kind", "participant", "detail", "data")
MAX_HEARD = 2 * MAX_EVENTS
SHARED_FACTS = frozenset(
    kind.__name__
    for kind in (MemberDied, MemberJoined, MemberLeft, PeerUnreachable, RolledBack, SettingsSteered, ViewChanged)
) | {
    kind.__name__ for kind in (MemberConvicted, PartDisputed, RoundDisputed, WorkDisputed, StoppedEarly, LessonLearned)
}
SHARED_FACTS |= {
    kind.__name__
    for kind in (LiarsNotTolerated, LiarsTolerated, PartRaised, SamplesSkipped, SpikeSkipped, SpikeTrained)
}
"""Events that every participant reports."""
SAME_FACT_S = 60.0
"""Events of `SHARED_FACTS` with equal content, from different participants, are the same within this time."""
OUTCOMES = ("finished", "failed", "stopped")


def _key_of(event: Event) -> tuple[float, str, str, str]:
    return event.time, event.kind, event.participant, event.detail


class Report:
    """Collects commit records in any order and builds the report from them at any time.

    Records are identified by (step, commit). A repeat is ignored; a different record with the same key replaces the old
    one. The first record of a later era means a rollback: it removes all earlier records from its step on, and those
    steps count as lost. Reports of `tessera reference` have no participants.

    Memory and the size of the report are bounded: the series of a long run are thinned, and its totals stay exact.
    """

    def __init__(
        self,
        run_id: str,
        command: str = "",
        config: Mapping[str, Any] | None = None,
        *,
        participants: int = 0,
        clock: Callable[[], float] = time.time,
        total_steps: int = 0,
    ) -> None:
        self.run_id = run_id
        self._command = command
        self._config: dict[str, Any] = plain(dict(config or {}))
        self._clock = clock
        self._expected = participants
        self._total_steps = total_steps
        self.first_era = first_era(self._config)
        """What is added to the era of each record of the present run."""
        self.style = style_of(self._config)
        self.absences = absences_under(self._config)
        self._changes: list[ShownChange] = []
        self.clear()

    def restarted(self, config: Mapping[str, Any]) -> None:
        """Take the config with which the driver starts the run again."""
        self._config = plain(dict(config))
        self.first_era = first_era(self._config)
        self._lanes.end_all(self._clock())

    def set_total_steps(self, steps: int) -> None:
        """Take the number of the last commit, which `tessera set` can change. 0 changes nothing."""
        self._total_steps = steps or self._total_steps

    def set_changes(self, changes: Sequence[Change]) -> None:
        """Take the decided changes of settings and skips of samples. A participant that is behind knows fewer."""
        if len(changes) >= len(self._changes):
            self._changes = shown_changes(changes)

    def clear(self) -> None:
        """Forget all steps, events and participants, as when they turn out to be of another run with this id."""
        self.pace = Pace()
        self.newest: CommitRecord | None = None
        """The last step that was committed."""
        self.waiting = ""
        """What the run waits for now; empty while it works."""
        self._checkpoint: tuple[int, int] | None = None
        self.served = (0, 0)
        """The number of requests, and of the tokens that were written for them."""
        self._series = StepSeries()
        self._timeline: CommitRecord | None = None
        """The newest record with timelines, which the series may not keep."""
        self._events: dict[tuple[float, str, str, str], Event] = {}
        self._events_dropped = 0
        self._codec_check: dict[str, Any] | None = None
        self._data: list[str] = []
        self.padding_share = 0.0
        """The mean share of the steps' tokens that are padding."""
        self._convicted: dict[str, dict[str, Any]] = {}
        """Peer id -> the event's data, for each member that was removed for wrong work."""
        self._disputed: dict[str, dict[str, Any]] = {}
        """Name -> the event's data, for each member whose work is disputed. Both stay when old events are dropped."""
        self._tolerated_liars: int = self._config.get("consensus", {}).get("liars", 0)
        """The fewest lying voters that any committed view has tolerated."""
        self._largest_share: tuple[float, str] | None = None
        self._heard: dict[int, None] = {}
        """Hashes of the keys of the newest events, those that are not kept included."""
        self._facts: dict[tuple[str, str], Event] = {}
        """Name and data of a recent event of `SHARED_FACTS` -> the first report of that fact."""
        self._lanes = ParticipantTimelines()
        self._profile = RunProfile(codec_of(self._config))
        self._started = self._clock()
        self.incidents = IncidentLog(self._started, self._expected, absences=self.absences)
        self._ended: float | None = None
        self._outcome: str | None = None
        self._failure = ""
        self._evaluations: list[dict[str, Any]] = []
        self._history: list[EarlierStep] = []
        self._changes = []

    def restore(self, earlier: Mapping[str, Any]) -> None:
        """Take from an earlier report.json what no journal has. Raises LookupError, TypeError, ValueError."""
        earlier = completed_report(earlier)
        self._started = min(self._started, float(earlier["started"]))
        self._lanes.restore(earlier["participants"])
        self._changes = [ShownChange(**change) for change in earlier["changes"]]
        if earlier["max_group_share"] is not None:
            self.add_share(float(earlier["max_group_share"]), str(earlier["max_share_group"]))

    def add_past_events(self, events: Iterable[Event]) -> None:
        """Put the events of a cached report before the others. The cache already has all that follows from them."""
        self._events = {_key_of(event): event for event in events} | self._events
        self._heard |= dict.fromkeys(map(hash, self._events))

    def go_on_after(self, pages: Collection[int], read: Callable[[int], Iterable[CommitRecord]]) -> None:
        """Continue with the steps of a cached report; see `StepSeries.go_on_after`."""
        self._series.go_on_after(pages, read)
        if self.newest is not None:
            self.incidents.add_commit(self.newest, self._series.time_of(self.newest))

    @property
    def is_thinned(self) -> bool:
        """Whether the run is so long that some steps are in the totals only."""
        return self._series.is_thinned

    @property
    def bottleneck(self) -> Bottleneck | None:
        """What limits the run; None while it is unknown."""
        return self._profile.bottleneck

    @property
    def sums(self) -> StepSums:
        """The sums over all steps that are part of the model."""
        return self._series.sums

    def add_commit(self, record: CommitRecord, at: float | None = None) -> bool:
        """Add a record received at this Unix time, by default now. Return False if it is already known."""
        time = self._clock() if at is None else at
        is_new = self._series.lacks(record)
        if not self._series.add(record, time):
            return False
        if self.newest is None or (record.era, record.step) >= (self.newest.era, self.newest.step):
            self.newest = record
            self.incidents.add_commit(record, time)
        # `pace.add` returns True for a step with a pause, which would distort the profile.
        if is_new and not self.pace.add(record):
            self._profile.add(record)
        self._keep_timeline(record)
        self._drop_old_events()
        return True

    def lacks(self, record: CommitRecord) -> bool:
        """Whether no record of this commit is known, or only one from before a rollback."""
        return self._series.lacks(record)

    def _keep_timeline(self, record: CommitRecord) -> None:
        """Remember the newest record with timelines of its participants, and forget one that a rollback has undone."""
        known = self._timeline
        if known is not None and known.era < record.era and known.step >= record.step:
            known = self._timeline = None
        has_timelines = record.tokens and any(profile.timeline for profile in record.profiles.values())
        if has_timelines and (known is None or known.step <= record.step):
            self._timeline = record

    def add_event(self, event: Event) -> bool:
        """Add an event. Return False if it is already known, also from another participant."""
        key = _key_of(event)
        if hash(key) in self._heard:
            return False
        self._heard[hash(key)] = None
        self._profile.add_event(event)
        if event.kind == CodecChecked.kind:
            self._codec_check = {name: event.data.get(name) for name in ("step", "loss", "dense_loss")}
        if event.kind == SiteAboveShare.kind and isinstance(share := event.data.get("share"), int | float):
            self.add_share(share, "this site")
        if event.kind == MemberConvicted.kind:
            self._convicted.setdefault(str(event.data.get("peer_id")), dict(event.data))
            self._disputed.pop(str(event.data.get("name")), None)
        if event.kind == WorkDisputed.kind:
            self._disputed.setdefault(str(event.data.get("name")), dict(event.data))
        if event.name == CheckpointCompleted.__name__ and (id := CheckpointId.parse(str(event.data.get("folder")))):
            self.add_checkpoint((id.timeline, id.commit))
        if event.name == LiarsNotTolerated.__name__:
            self._tolerated_liars = 0
        self.padding_share = padding_after(event, self.padding_share)
        if event.kind == DataFound.kind:
            self._data = [str(line) for line in event.data.get("lines", ())]
        # The incident log also gets repeats, since it matters there who reports. A reporter's clock may be ahead.
        self.incidents.add(dataclasses.replace(event, time=min(event.time, self._clock())))
        if len(self._heard) > MAX_HEARD:
            del self._heard[next(iter(self._heard))]
        if self._is_known(event):
            return False
        self._events[key] = event
        self._drop_old_events()
        return True

    @property
    def _max_events(self) -> int:
        return MAX_EVENTS_THINNED if self._series.is_thinned else MAX_EVENTS

    def _drop_old_events(self) -> None:
        while len(self._events) > self._max_events:
            del self._events[next(iter(self._events))]
            self._events_dropped += 1

    def _is_known(self, event: Event) -> bool:
        """Return whether another participant has reported the same fact shortly before, and remember this report.

        Among 300 participants, each join would otherwise be stored 300 times.
        """
        if event.name not in SHARED_FACTS:
            return False
        fact = (event.name, repr(event.data))
        known = self._facts.pop(fact, event)
        is_known = known.participant != event.participant and abs(event.time - known.time) < SAME_FACT_S
        self._facts[fact] = known if is_known else event
        while len(self._facts) > self._max_events:
            del self._facts[next(iter(self._facts))]
        return is_known

    def set_participants(self, participants: Iterable[ParticipantStatus], at: float | None = None) -> None:
        """Update the participants. Their earlier states stay in the timeline."""
        participants = list(participants)
        self._profile.set_participants(participants)
        self._lanes.update(participants, self._clock() if at is None else at)

    def set_away(self, names: Iterable[str]) -> None:
        """Record which participants cannot be reached. A process that has just started has no status of them."""
        self._lanes.set_away(names, self._clock())

    def add_checkpoint(self, place: tuple[int, int]) -> None:
        """Note that the checkpoint with this timeline and commit is complete."""
        self._checkpoint = max(place, self._checkpoint or place)

    def _progress(self) -> dict[str, Any]:
        """Return the part of the report that describes this moment. Nobody signs it."""
        resumed = self._config.get("checkpoint", {}).get("resume_commit")
        done = self.newest.commit if self.newest is not None else resumed or 0
        has_time_left = self._total_steps and self._outcome not in ("failed", "stopped")
        return {
            "steps": done,
            "total_steps": self._total_steps,
            "remaining_s": self.pace.seconds_for(self._total_steps - done) if has_time_left else None,
            "training_s": self.pace.without_pauses(self.sums.steps, self.sums.duration_s),
            "waiting": "" if self._outcome else self.waiting,
            "checkpoint": resumed if self._checkpoint is None else self._checkpoint[1],
            "requests": self.served[0],
            "completion_tokens": self.served[1],
        }

    def add_share(self, share: float, group: str) -> None:
        """Note that a group of participants has held this share of the model. The largest share is kept."""
        if self._largest_share is None or share > self._largest_share[0] + 1e-9:
            self._largest_share = share, group

    def finish(self, outcome: str, failure: str = "") -> None:
        """Set the outcome: finished, failed or stopped. Raises ValueError for any other."""
        if outcome not in OUTCOMES:
            raise ValueError(f"outcome {outcome!r} is not one of {', '.join(OUTCOMES)}")
        self._outcome = outcome
        self._failure = failure
        self._ended = self._clock()
        self._lanes.close(self._ended)

    def records(self) -> list[CommitRecord]:
        """Return the records by step and commit: all of a short run, and those that are kept of a long one."""
        return self._series.records()

    def events(self) -> list[Event]:
        """Return all events by time."""
        return sorted(self._events.values(), key=lambda event: event.time)

    def to_dict(self) -> dict[str, Any]:
        """Return the content of the report as JSON types, without the user's folders and credentials."""
        series = self._series
        steps = series.steps()
        validation = series.validation()
        timed = series.records() if self._timeline is None else [self._timeline]
        bottleneck = self.bottleneck
        document = {
            "schema": SCHEMA,
            "run_id": self.run_id,
            "command": self._command,
            "started": self._started,
            "ended": self._ended,
            "written": self._clock() if self._ended is None else self._ended,
            "config": self._config,
            "versions": versions(),
            "participants": self._lanes.to_list(self._profile),
            "max_model_share": self._lanes.max_share,
            "max_group_share": self._largest_share and self._largest_share[0],
            "max_share_group": self._largest_share and self._largest_share[1],
            "bottleneck": bottleneck.to_dict() if bottleneck is not None else None,
            "progress": self._progress(),
            "data": self._data,
            **({"padding_share": self.padding_share} if self.padding_share else {}),
            "codec_check": self._codec_check,
            "tolerated_liars": self._tolerated_liars,
            "convicted": list(self._convicted.values()),
            "disputed": list(self._disputed.values()),
            "timeline": newest_timeline(timed),
            "series": {
                "thinned": series.is_thinned,
                "full_series": Journal.NAME,
                **series.coverage(),
                "events_dropped": self._events_dropped,
                "incidents_dropped": self.incidents.dropped,
            },
            "steps": steps,
            "validation": validation,
            "history": [vars(point) for point in self._history if not steps or point.step < steps[0]["step"]],
            "evaluations": self._evaluations,
            "changes": [dataclasses.asdict(change) for change in self._changes],
            "events": [{key: getattr(event, key) for key in EVENT_KEYS} for event in self.events()],
            "incidents": self.incidents.to_list(),
            "totals": totals(steps, validation, series.sums if series.is_thinned else None)
            | {"steps_lost": series.steps_lost, "outcome": self._outcome, "failure": self._failure},
        }
        clean: dict[str, Any] = plain(shareable_report(document))
        return clean

    def write(self, folder: Path | str) -> None:
        """Write report.json and report.html atomically."""
        self._evaluations = [vars(figure) for figure in read_figures(Path(folder))]
        self._history = self._history or read_history(Path(folder))
        document = self.to_dict()
        write_atomic(Path(folder) / "report.json", dump(document))
        write_atomic(Path(folder) / "report.html", render_page(document))
