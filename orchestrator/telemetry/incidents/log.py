"""Turns the events of many participants into incidents, in the order of time.

An *incident* is one sentence for the user about one thing that has happened; see `incident`. The report adds every
event and commit to an `IncidentLog`, and `Telemetry` calls `advance` to get what the user should read now. Events wait
a moment to be sorted by time. Then `Arrivals`, `Outages` and `Pauses` merge those that belong together, and `Notices`
shows the others one by one, without repeats.

    add, add_commit -> heap, for REORDER_S -> _take -> Notices, Arrivals, Outages, Pauses -> RunHistory -> advance
"""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, ClassVar

from actors.interface.status import Event
from actors.interface.tracebacks import shortened
from actors.run_events.base import RunEvent, Severity
from actors.run_events.driver import (
    CoresShared,
    NewcomerFailed,
    NewcomerStarted,
    ParticipantAnswers,
    ParticipantKilled,
    ParticipantLost,
)
from actors.run_events.errors import PartRaised
from actors.run_events.faults import FaultInjected
from actors.run_events.leadership import StepPaused, StepResumed
from actors.run_events.membership import MemberDied, MemberJoined, MemberLeft, PartitionDetected, PartitionHealed
from actors.run_events.nodes import NodeLost, ParticipantFailed, RunRestarted
from actors.run_events.parameters import SnapshotRestored, StateFetched
from actors.run_events.participant import (
    LeaveAnnounced,
    MessageRefused,
    ProcessorsShort,
    ProcessRestarted,
    StageRequested,
    StageServed,
    StateDropped,
)
from actors.run_events.planning import RollbackProposed, RolledBack, ViewChanged
from actors.run_events.run_end import ParticipantLeft, RunFinished, RunStopping
from actors.run_events.steering import SamplesSkipped, SettingsSteered, SpikeSkipped, SpikeTrained
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.telemetry.incidents.absence_style import AbsenceStyle
from orchestrator.telemetry.incidents.arrivals import Arrivals
from orchestrator.telemetry.incidents.incident import Incident, Notice, about
from orchestrator.telemetry.incidents.outages import Outages, in_few_lines
from orchestrator.telemetry.incidents.run_history import RunHistory, StepTime

GATHER_S = 2.0
"""After this time a notice is shown, with the number of participants that report the same."""
REPEAT_S = 600.0
"""What is reported again within this time is not told again."""
MAX_SHOWN = 16_000
"""The most characters that are shown of a traceback or of stacks."""
MAX_KNOWN = 1000
"""The most notices that are remembered, to recognise repeats."""
UNUSUAL_REFUSALS = ("wrong-version", "wrong-run", "wrong-identity", "handler-failed", "accept")
"""The reasons for refusing a message that are shown. Others occur whenever a participant restarts, or a port scanner
comes by; `tessera status` counts them."""
SUBJECTS = ("participant", "peer", "name", "leader")
"""The fields that are ignored when events are compared, since they say who reports, and not what."""
WAITS = ("TrusteesAwaited", "KeepersAwaited")
"""The events that say what a participant awaits to load a checkpoint. Their notices go once it has its state."""
MIN_PAUSE_S = 5.0
"""Shorter pauses are part of what caused them."""
_DECIDED = tuple(kind.__name__ for kind in (PartRaised, SettingsSteered, SamplesSkipped, SpikeSkipped, SpikeTrained))
"""The events that all participants report, so that a notice does not count their reporters."""
FOLLOWED: dict[str, type[RunEvent]] = {
    kind.__name__: kind
    for kind in (
        FaultInjected, LeaveAnnounced, MemberDied, MemberJoined, MemberLeft, NewcomerFailed, NewcomerStarted,
        ParticipantAnswers, ParticipantKilled, ParticipantLeft, ParticipantLost, ProcessRestarted, RollbackProposed,
        RolledBack, RunFinished, SnapshotRestored, StageRequested, StageServed, StateDropped, StateFetched, StepPaused,
        StepResumed, ViewChanged, NodeLost, RunRestarted, RunStopping,
    )
}  # fmt: skip
"""Events that are parts of larger incidents, by name."""
REORDER_S = 1.0
"""Events wait this long for earlier ones of other participants. Less: causes come after their effects. More: the user
reads everything later."""
MAX_WAITING = 4096
"""The most events that wait to be sorted. Beyond it, the earliest are handled at once: reading a journal adds a whole
run's events in one go."""


class Notices:
    """Shows events that are not part of a larger incident, each only once."""

    def __init__(self, history: RunHistory, hidden: Collection[str] = ()) -> None:
        self._history = history
        self._hidden = hidden
        self._known: dict[object, Notice] = {}
        self._unsettled: deque[Notice] = deque(maxlen=MAX_KNOWN)
        self._loading: dict[str, list[Notice]] = {}
        """Participant -> the notices that say what it lacks to load a checkpoint."""
        self._shares_cores = False

    def take(self, at: float, event: Event) -> None:
        """Add a notice for an event, unless the event is hidden, a detail, or a repeat of a recent one."""
        self._follow_partition(event)
        if event.name in (SnapshotRestored.__name__, StateFetched.__name__):
            self._end_waits(at, event.participant)
        if event.name in self._hidden:
            return
        if event.severity == Severity.DETAIL or (_is_refusal(event) and self._is_expected(event)):
            return
        # Once the user was told that participants share cores, a shortage of processors is no news.
        self._shares_cores |= event.name == CoresShared.__name__
        if self._shares_cores and event.name == ProcessorsShort.__name__:
            return
        key = _key(event)
        known = self._known.get(key)
        if known is not None and at - known.began < REPEAT_S:
            is_decided = event.name in _DECIDED
            if event.participant != known.participant and not (known.is_settled or is_decided):
                known.others += 1
            known.repeats += 1
            return
        text = f"a message or connection was refused: {event.detail}" if _is_refusal(event) else event.detail
        notice = Notice(at, Severity(event.severity), event.participant, at, text=text)
        notice.traceback = shortened(str(event.data.get("traceback", "")), MAX_SHOWN)
        if event.name in (NodeLost.__name__, ParticipantFailed.__name__):
            notice.change = "lost"
        self._known.pop(key, None)
        self._known[key] = notice
        if len(self._known) > MAX_KNOWN:
            del self._known[next(iter(self._known))]
        self._unsettled.append(notice)
        self._history.add(notice)
        if event.name in WAITS:
            self._loading[event.participant] = [*self._loading.get(event.participant, [])[-MAX_KNOWN:], notice]

    def _end_waits(self, at: float, name: str) -> None:
        """Replace a participant's notices of waiting by one of success, so that the page no longer shows a problem."""
        if not (waits := self._loading.pop(name, None)):
            return
        for notice in waits:
            self._history.remove(notice)
        self._known = {key: notice for key, notice in self._known.items() if notice not in waits}
        text = f"{name} has its part of the model, after waiting {about(at - waits[0].began)} for it"
        self._history.add(Notice(at, Severity.INFO, name, at, is_settled=True, text=text))

    def _is_expected(self, refusal: Event) -> bool:
        return self._history.is_over or refusal.data.get("reason") not in UNUSUAL_REFUSALS

    def _follow_partition(self, event: Event) -> None:
        if event.name == PartitionDetected.__name__:
            self._history.partitioned.update(event.data.get("silent", ()))
        elif event.name == PartitionHealed.__name__:
            self._history.partitioned.clear()

    def forget(self) -> None:
        """Tell the next events even if they repeat earlier ones."""
        self._known.clear()

    def advance(self, now: float) -> None:
        """Settle notices that are old enough."""
        for notice in self._unsettled:
            notice.is_settled |= now - notice.began >= GATHER_S
        while self._unsettled and self._unsettled[0].is_settled:
            self._unsettled.popleft()


def _is_refusal(event: Event) -> bool:
    return event.name == MessageRefused.__name__


def _key(event: Event) -> object:
    """Return a key that is equal for two events that report the same thing."""
    if _is_refusal(event):
        return event.name, event.data.get("reason")
    if event.name == PartRaised.__name__:  # replicas often meet the same exception at once
        return event.name, event.data.get("exception"), event.data.get("traceback")
    return event.name or event.detail, repr({key: value for key, value in event.data.items() if key not in SUBJECTS})


@dataclass
class LongPause(Incident):
    """The run cannot continue."""

    reason: str = ""
    patience_s: ClassVar[float] = MIN_PAUSE_S

    @property
    def sentence(self) -> str:
        """Why, and for how long."""
        if self.ended is None:
            return f"training is paused: {self.reason}"
        end = ", and the run ended before it continued" if self.cut_short else ""
        return f"training was paused for {about(self.ended - self.began)}{end}: {self.reason}"


class Pauses:
    """Follows pauses and rollbacks."""

    def __init__(self, history: RunHistory) -> None:
        self._history = history
        self._pause: LongPause | None = None
        self._shown = False
        self._lost_stages: tuple[int, ...] = ()
        self._rollbacks: set[tuple[int, int]] = set()

    def take(self, at: float, reporter: str, event: RunEvent) -> None:
        """Begin or end a pause, or add the notice of a rollback, according to an event."""
        match event:
            case StepPaused(reason=reason) if self._history.steps.began:  # before, stages are being built
                if self._pause is None:
                    self._pause = LongPause(at, Severity.WARNING)
                    self._shown = False
                self._pause.reason = reason
            case StepResumed() | RunRestarted():
                self._end(at)
            case RollbackProposed(stages=stages):
                self._lost_stages = stages
            case RolledBack(step=step, commit=commit) if (step, commit) not in self._rollbacks:
                self._end(at)
                self._rollbacks.add((step, commit))
                self._history.rolled_back_at = at
                if step > commit or self._lost_stages:  # otherwise it only skips samples, which has its own notice
                    text = self._rollback(step, commit)
                    self._history.add(Notice(at, Severity.WARNING, ended=at, is_settled=True, text=text))
                self._lost_stages = ()
            case _:
                pass

    def _rollback(self, step: int, commit: int) -> str:
        stages = ", ".join(map(str, self._lost_stages))
        if step == commit:
            return f"Stage {stages} continues from the saved state of step {commit}; no step is lost"
        why = f"No machine had the newest state of stage {stages}, so the run" if stages else "The run"
        steps = f"step {step} is" if step == commit + 1 else f"steps {commit + 1} to {step} are"
        return f"{why} went back to the state before step {commit + 1}; {steps} trained again"

    def advance(self, now: float, committed: bool) -> None:
        """Show a pause that lasts, and end it with the next commit."""
        if committed:
            self._end(now)
        elif self._pause is not None and not self._shown and now - self._pause.began >= MIN_PAUSE_S:
            self._shown = True
            self._history.add(self._pause)

    def _end(self, at: float) -> None:
        if self._pause is not None:
            self._pause.ended = at
            self._pause.is_settled = True
            if not self._shown and at - self._pause.began >= MIN_PAUSE_S:
                self._history.add(self._pause)
            self._pause = None


class IncidentLog:
    """Collects events and commits, and returns the incidents to show.

    It has no clock: the caller passes the time. Its memory is bounded by the number of participants and
    `MAX_INCIDENTS`.

    Args:
        began: when the user started the run, Unix time in seconds as everywhere here.
        expected: participants that the run begins with; 0 if that is not known.
        absences: how to tell of participants that go; None for the usual way.
    """

    def __init__(self, began: float, expected: int = 0, *, absences: AbsenceStyle | None = None) -> None:
        absences = absences or AbsenceStyle()
        self._waiting: list[tuple[float, int, Event | StepTime]] = []
        self._count = itertools.count()
        self._history = RunHistory()
        self._notices = Notices(self._history, absences.hidden_events)
        self._arrivals = Arrivals(self._history, began, expected)
        self._outages = Outages(self._history)
        self._pauses = Pauses(self._history)
        self._narrate_absence = absences.narrator(self._history)

    def add(self, event: Event) -> None:
        """Take an event. Several participants may report the same."""
        self._wait(event.time, event)

    def add_commit(self, record: CommitRecord, at: float) -> None:
        """Take a committed step."""
        first, end = record.round or (record.step, record.step + 1)
        # A round of local steps counts once, with its last step.
        if record.step + 1 == end:
            self._wait(at, StepTime(record.step, record.tokens, record.seconds, end - first, record.dropped_tokens))

    def _wait(self, at: float, item: Event | StepTime) -> None:
        """Queue an event or a commit until those before it have had time to arrive."""
        heapq.heappush(self._waiting, (at, next(self._count), item))
        if len(self._waiting) > MAX_WAITING:
            at, _, item = heapq.heappop(self._waiting)
            self._take(at, item)

    @property
    def history(self) -> RunHistory:
        """The incidents so far."""
        return self._history

    @property
    def waiting_events(self) -> list[Event]:
        """The events that still wait to be sorted, and so are part of no incident yet."""
        return [item for _, _, item in sorted(self._waiting) if isinstance(item, Event)]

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
        """Treat all that was added so far as already shown: it stays in the report, but is not news.

        Call it after reading the journals of an earlier process.
        """
        while self._waiting:
            at, _, item = heapq.heappop(self._waiting)
            self._take(at, item)
        self._notices.forget()
        for incident in self._history.incidents:
            if incident.ended is not None:
                incident.told = 2

    def finish(self, now: float) -> list[Incident]:
        """End all open incidents because the run has ended, and return those that were not told yet."""
        news = self.advance(now + REORDER_S)
        for incident in self._history.incidents:
            if incident.ended is None:
                incident.ended = now
                incident.cut_short = True
            incident.is_settled = True
        return [*news, *self._news(now)]

    def to_list(self) -> list[dict[str, Any]]:
        """Return all incidents for report.json, by time."""
        return [incident.to_dict() for incident in sorted(self._history.incidents, key=lambda incident: incident.time)]

    def _take(self, at: float, item: Event | StepTime) -> None:
        """Take an event or a commit whose turn it is."""
        if isinstance(item, StepTime):
            self._history.steps.add(item, at)
            if item.dropped_tokens:
                self._history.work_dropped_at = at
            self._settle(at, committed=True)
            return
        self._settle(at)
        if item.name == FaultInjected.__name__:
            self._history.steps.note_under_way(item.data.get("step") or 0)
        # A club's `AbsenceStyle` words some absences itself, and such an event then goes no further.
        if self._narrate_absence(at, item):
            return
        self._notices.take(at, item)
        try:
            event = FOLLOWED[item.name](**item.data)
        except LookupError, TypeError:  # not followed, or written by another version
            return
        for part in (self._arrivals, self._outages, self._pauses):
            part.take(at, item.participant, event)

    def _settle(self, now: float, *, committed: bool = False) -> None:
        self._outages.advance(now, committed)
        self._pauses.advance(now, committed)

    def _news(self, now: float) -> list[Incident]:
        return in_few_lines(self._history.news(now))
