"""Keeps a participant's recent events, commit records and decisions in memory, and tracks the phase of its run.

The driver's polls are answered from here, and `FallbackReporter` reads the same log when there is no driver. In a large
run, a participant without a vote gets a commit *abridged*: as a summary without its *details*. It fetches the details
only if a report needs them. An *era* counts the run's rollbacks, so (era, step) orders the records.

The calls for an abridged commit are:

    committed(summary) -> lacking (the runtime asks voters) -> complete(details) -> for_report passes that commit on
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import Callable, Iterable, Sized
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Protocol

from actors.interface.clock import SYSTEM_CLOCK, Clock
from actors.interface.status import Event, PollAnswer, RunPhase
from actors.participant.decision_history import DecisionHistory
from actors.run_events.base import RunEvent
from actors.run_events.errors import Traced
from actors.run_events.membership import MemberJoined
from actors.run_events.run_end import ParticipantLeft, RunFailed, RunFinished, RunStopped
from actors.steps.consensus.acceptor_state import AcceptorState
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.details import Details
from actors.steps.consensus.proof import ProvenDecision, most_kept
from actors.steps.protocol import StepProtocol

MAX_RECORDS = 8192
MAX_RECORD_BYTES = 12 << 20
"""Older records are dropped: of 16 members, after about 600 steps. A participant takes over the report within seconds
after its driver is gone. If steps are lost nevertheless, the report names them."""
MIN_RECORDS = 128
"""This many records stay whatever their size, as a participant that was away learns of many steps at once."""
MAX_DECISIONS = 256
"""Older decisions are dropped with their signatures. They are larger than records, and read several times a second."""
MAX_DECISION_BYTES = 8 << 20
"""The maximum size of all kept decisions together, as they would be sent."""
MAX_EVENTS = 2048
"""Older events are dropped."""
MAX_TRACEBACKS = 8
TRACEBACKS_S = 3600.0
"""For each class of events, at most `MAX_TRACEBACKS` keep their traceback within this time."""
MAX_ASKED = 4
"""The most commits whose details are requested at once."""


class RecentRecords(deque[CommitRecord]):
    """The newest commit records, for the driver and for a report of its own. Newest last; `append` keeps the bounds."""

    estimated_bytes = 0

    def append(self, record: CommitRecord, /) -> None:
        """Keep a record, and drop the oldest ones beyond the bounds."""
        super().append(record)
        self.estimated_bytes += memory_of(record)
        while len(self) > MAX_RECORDS or (self.estimated_bytes > MAX_RECORD_BYTES and len(self) > MIN_RECORDS):
            self.estimated_bytes -= memory_of(self.popleft())

    def reset(self, records: Iterable[CommitRecord]) -> None:
        """Replace all records with these. None is dropped before the next `append`."""
        self.clear()
        self.extend(records)
        self.estimated_bytes = sum(map(memory_of, self))


def memory_of(record: CommitRecord) -> int:
    """Estimate the bytes that a decoded record takes in CPython."""
    named: tuple[Sized, ...] = (
        record.counted,
        record.hashes,
        record.throughput,
        record.stages,
        record.sources,
        record.boundary_bytes,
    )
    size = 1000 + 120 * sum(map(len, named)) + 16 * sum(map(len, record.counted.values()))
    for profile in record.profiles.values():
        size += 600 + 110 * len(profile.arriving)
        if profile.timeline is not None:
            size += 200 + len(profile.timeline.devices) + len(profile.timeline.links)
    return size


class RecentDecisions(deque[ProvenDecision]):
    """The newest decisions with their proofs, newest last. `append` keeps the bounds on their number and size."""

    weight = 0

    def append(self, proven: ProvenDecision, /) -> None:
        """Keep a decision, and drop the oldest ones beyond the bounds."""
        super().append(proven)
        self.weight += proven.weight
        most = min(MAX_DECISIONS, most_kept(proven.decision))
        while len(self) > most or self.weight > MAX_DECISION_BYTES:
            self.weight -= self.popleft().weight

    def reset(self, decisions: Iterable[ProvenDecision]) -> None:
        """Replace all decisions with these. None is dropped before the next `append`."""
        self.clear()
        self.extend(decisions)
        self.weight = sum(proven.weight for proven in self)


@dataclass(frozen=True)
class _Abridged:
    """A commit whose details are not here."""

    digest: bytes
    last_step: tuple[int, int]
    """Era and step."""
    since: float


class Archive(Protocol):
    """Keeps a run's decisions where members that have missed them can read them."""

    def decided(self, proven: ProvenDecision) -> None:
        """Keep a decision."""

    def publish_soon(self) -> None:
        """Publish the decisions soon, because a member has joined that may have missed some."""


class EventLog:
    """A bounded, in-memory log of one participant. It is read and written in the event loop only.

    Args:
        name: of the participant.
        clock: of its process.
    """

    def __init__(self, name: str, clock: Clock = SYSTEM_CLOCK) -> None:
        self._name = name
        self._clock = clock
        self.records = RecentRecords()
        """Newest last."""
        self.decisions = RecentDecisions()
        """Newest last."""
        self.archive: Archive | None = None
        """An extension's archive, which gets every decision."""
        self.history: DecisionHistory | None = None
        """The history, which gets every decision if there is no archive."""
        self.gets_summaries = False
        """Whether the newest record came without its details."""
        self._abridged: dict[int, _Abridged] = {}
        """Slot -> abridged commit, the newest last. A report waits for its details until they come or are given up."""
        self.events: deque[tuple[int, Event]] = deque(maxlen=MAX_EVENTS)
        """Each with its number; newest last."""
        self._count = int(clock.wall() * 1000)
        """Number of the newest event. It begins at the clock, so that it is above the numbers of earlier processes."""
        self.progress_at = clock.monotonic()
        """When the newest commit has come, or before that the first decision."""
        self.progress_event = self._count
        """The number of the newest event at that time."""
        self.ended_at: float | None = None
        """When the run ended here, on the monotonic clock in seconds; None before."""
        self.is_at_fault = False
        """Whether this participant has had an error of its own."""
        self._failure = ""
        """Why the run ended here before it began."""
        self.damaged_checkpoint: tuple[int, int] | None = None
        """Timeline and commit of the checkpoint that the run could not begin with because it is damaged."""
        self._stopped = self._left = False
        self._has_grown = asyncio.Event()
        self._traced_at: dict[type[RunEvent], deque[float]] = {}

    async def next_entry(self, timeout_s: float) -> None:
        """Wait until an event, a decision or a record is added, or the time is over."""
        self._has_grown.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._has_grown.wait()

    def add(self, event: RunEvent) -> None:
        """Keep an event, with its sentence."""
        if isinstance(event, Traced) and not self._may_trace(type(event)):
            event = event.without_traceback()
        self._has_grown.set()
        self._count += 1
        self.events.append((self._count, Event.of(event, self._clock.wall(), self._name)))
        if self.archive is not None and isinstance(event, MemberJoined):
            self.archive.publish_soon()

    def _may_trace(self, kind: type[RunEvent]) -> bool:
        now = self._clock.monotonic()
        times = self._traced_at.setdefault(kind, deque(maxlen=MAX_TRACEBACKS))
        if len(times) == MAX_TRACEBACKS and now - times[0] < TRACEBACKS_S:
            return False
        times.append(now)
        return True

    def decided(self, proven: ProvenDecision) -> None:
        """Keep a decision."""
        self._has_grown.set()
        if not self.decisions:
            self._note_progress()
        self.decisions.append(proven)
        if self.archive is not None:
            self.archive.decided(proven)
        if self.history is not None:
            self.history.add(proven)

    def _note_progress(self) -> None:
        self.progress_at = self._clock.monotonic()
        self.progress_event = self._count

    def recall(self, state: AcceptorState) -> None:
        """Restore the decisions of a vote file, since the process that wrote it may have died before it was polled."""
        earlier = [change for change in state.view_changes if change.decision.slot < state.decision.slot]
        for proven in (*earlier, ProvenDecision(state.decision, state.proof)):
            if proven.proof.votes and proven.decision.has_details:
                self.decided(proven)

    def news(self, protocol: StepProtocol | None, era: int, step: int, event: int, slot: int) -> PollAnswer:
        """Return commits from `step` of `era` on, events after number `event`, and decisions after `slot`."""
        records, decisions = self.for_report(era, step, slot)
        # An ended run is reported as still training while details are missing, so that the driver keeps polling.
        waits = not self._left and bool(self.lacking(era, step))
        return PollAnswer(
            RunPhase.TRAINING if waits and self.ended_at is not None else self.phase(protocol),
            self.failure(protocol),
            records,
            _newest(self.events, lambda entry: entry[0] > event),
            self.damaged_checkpoint,
            decisions,
            stage=-1 if protocol is None else protocol.context.me.stage,
            is_member=protocol is not None and protocol.is_admitted,
            is_at_fault=self.is_at_fault and bool(self.failure(protocol)) and not self._stopped,
            view=-1 if protocol is None else protocol.context.view.number,
        )

    # Details of commits. In a large run, a participant without a vote fetches them only if a report needs them

    def committed(self, record: CommitRecord, omitted_details: bytes = b"") -> None:
        """Keep a record; see `Committed`."""
        self._has_grown.set()
        self._note_progress()
        self.records.append(record)
        self.gets_summaries = bool(omitted_details)
        if omitted_details:
            self._abridged[record.slot] = _Abridged(omitted_details, (record.era, record.step), self._clock.monotonic())
        while self._abridged and (oldest := next(iter(self._abridged))) < self.records[0].slot:
            del self._abridged[oldest]

    def lacking(self, era: int, step: int, older_than_s: float = -math.inf) -> tuple[tuple[int, bytes], ...]:
        """Return slot and digest of the first commits from a step on that lack their details."""
        until = self._clock.monotonic() - older_than_s
        abridged = ((slot, commit) for slot, commit in self._abridged.items() if commit.last_step >= (era, step))
        return tuple((slot, commit.digest) for slot, commit in islice(abridged, MAX_ASKED) if commit.since <= until)

    def complete(self, slot: int, details: Details | None) -> None:
        """Replace a commit's summary with its details. With None, give the details up, so that reports go on."""
        if self._abridged.pop(slot, None) is None or details is None:
            return
        steps = {record.step: record for record in details.record.single_steps()}
        records = list(self.records)
        decisions = list(self.decisions)
        self.records.reset(steps[record.step] if record.slot == slot else record for record in records)
        self.decisions.reset(
            ProvenDecision(proven.decision.with_details(details), proven.proof)
            if proven.decision.slot == slot
            else proven
            for proven in decisions
        )

    def do_without_details(self) -> None:
        """Give up all missing details, so that reports take the summaries instead."""
        self._abridged.clear()

    def for_report(self, era: int, step: int, slot: int) -> tuple[tuple[CommitRecord, ...], tuple[ProvenDecision, ...]]:
        """Return records from a step on and decisions after a slot, up to the first commit that lacks its details.

        Abridged decisions before `step` are left out and not waited for: a report that has a step has its decision,
        too.
        """
        end = next((slot for slot, _ in self.lacking(era, step)), math.inf)
        records = _newest(self.records, lambda record: (record.era, record.step) >= (era, step))
        decisions = _newest(self.decisions, lambda proven: proven.decision.slot > slot)
        return (
            tuple(record for record in records if record.slot < end),
            tuple(
                proven
                for proven in decisions
                if proven.decision.slot < end and proven.decision.slot not in self._abridged
            ),
        )

    # The end

    def never_began(self, reason: str, *, stopped: bool = False) -> None:
        """Record that the run ends here before it has begun. `stopped`: a user has ended it."""
        self._failure = reason
        self._stopped = self._stopped or stopped
        self._end(RunStopped(reason) if stopped else RunFailed(reason))

    def failed(self, reason: str, *, stopped: bool, damaged_checkpoint: tuple[int, int] | None = None) -> None:
        """Record that the run cannot continue. `stopped`: a user has ended it."""
        self._stopped = stopped
        self.damaged_checkpoint = damaged_checkpoint
        self._end(RunStopped(reason) if stopped else RunFailed(reason, damaged_checkpoint))

    def finished(self) -> None:
        """Record that the run is complete."""
        self._end(RunFinished(self._name))

    def left(self, reason: str) -> None:
        """Record that the run continues without this participant."""
        self._left = True
        self._end(ParticipantLeft(reason))

    def has_ended_for(self, seconds: float) -> bool:
        """Whether the run ended here more than `seconds` ago."""
        return self.ended_at is not None and self._clock.monotonic() - self.ended_at > seconds

    def _end(self, event: RunEvent) -> None:
        self.add(event)
        self.ended_at = self._clock.monotonic()

    # How far the run is. `protocol` is that of this participant, None before the run has begun

    def failure(self, protocol: StepProtocol | None) -> str:
        """Return why the run failed here; empty otherwise."""
        return self._failure or (protocol.failed if protocol is not None else "")

    def phase(self, protocol: StepProtocol | None) -> RunPhase:
        """Return how far the run is here."""
        if self._stopped:
            return RunPhase.STOPPED
        if self._left:
            return RunPhase.LEFT
        if self.failure(protocol):
            return RunPhase.FAILED
        if protocol is None or not (protocol.started or protocol.finished):
            return RunPhase.STARTING
        if protocol.finished:
            return RunPhase.FINISHED
        return RunPhase.PAUSED if protocol.paused else RunPhase.TRAINING


def _newest[T](entries: deque[T], is_new: Callable[[T], bool]) -> tuple[T, ...]:
    """Return the new entries, oldest first. Entries are in order, so the search stops at the last old one."""
    return tuple(takewhile(is_new, reversed(entries)))[::-1]
