"""Adds up what the participants of a run spend their time on."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from heapq import nlargest
from typing import Any

from actors.interface.status import Event, ParticipantStatus
from actors.run_events.participant import ProcessorWait
from actors.steps.consensus.commit_record import WAITS, WORK, CommitRecord, StepProfile, add_profiles
from orchestrator.telemetry.profile.bottleneck import Bottleneck, find_bottleneck

ACTIVITIES = (*WORK, *WAITS, "idle")
"""What the whole time of a participant consists of."""
MAX_SENDERS = 64
"""The number of a participant's sums by sender that stay, the largest ones: in a long run, senders come and go."""
MIN_SHORTAGE = 0.3
"""A machine that was short of processors for less of the run does not limit it."""


class RunProfile:
    """The sums of all steps but the first step or round, which includes the time until everything is loaded.

    Args:
        codec: the section of the run config, for advice.
    """

    def __init__(self, codec: Mapping[str, Any] | None = None) -> None:
        self.participants: dict[str, StepProfile] = {}
        self._stages: dict[str, int] = {}
        self._layers: dict[int, int] = {}
        self._codec = codec
        self._boundary_bytes = self._averaging_bytes = 0
        self._seconds = 0.0
        """The total time of all steps, also of those whose records have no profiles."""
        self._first: tuple[int, int] | None = None
        self._shortages: dict[str, tuple[float, float]] = {}
        """Participant -> seconds in which its machine was short of processors, and those in which it waited."""

    def add_event(self, event: Event) -> None:
        """Take an event, in any order. Commit records do not say who has waited for a processor."""
        if event.name == ProcessorWait.__name__:
            sums = (event.data["short_s"], event.data["waited_s"])
            self._shortages[event.participant] = max(sums, self._shortages.get(event.participant, sums))

    def set_participants(self, participants: Iterable[ParticipantStatus]) -> None:
        """Take the layers of the stages, which commit records do not have."""
        self._layers |= layers_by_stage(participants)

    def add(self, record: CommitRecord) -> None:
        """Add a committed step."""
        if not record.tokens:
            return
        self._stages |= record.stages
        if self._first is None or (record.round is not None and self._first == (record.era, record.round[0])):
            self._first = self._first or (record.era, record.step)
            return
        self._seconds += record.seconds
        self._boundary_bytes += sum(record.boundary_bytes.values())
        self._averaging_bytes += record.averaging_bytes
        for name, profile in record.profiles.items():
            total = add_profiles([self.participants.get(name) or StepProfile(), profile])
            if len(total.arriving) > 2 * MAX_SENDERS:
                largest = nlargest(MAX_SENDERS, total.arriving.items(), key=lambda one: one[1])
                total = replace(total, arriving=dict(largest))
            self.participants[name] = total

    @property
    def bottleneck(self) -> Bottleneck | None:
        """What limits the run; None while it is unknown."""
        averaging = self._averaging_bytes / max(1, self._averaging_bytes + self._boundary_bytes)
        waits = {}
        for name, (short_s, waited_s) in self._shortages.items():
            seconds = max(short_s, self._seconds, self.participants.get(name, StepProfile()).seconds)
            if short_s > MIN_SHORTAGE * seconds:
                waits[name] = waited_s / seconds
        return find_bottleneck(self.participants, self._stages, self._codec, averaging, waits, self._layers)


def layers_by_stage(participants: Iterable[ParticipantStatus]) -> dict[int, int]:
    """Return how many layers each stage has."""
    return {one.stage: one.last_layer - one.first_layer for one in participants}


def time_shares(profile: StepProfile) -> dict[str, float]:
    """Return the share of the time that each activity took; they add up to 1 but for rounding."""
    seconds = max(profile.seconds, sum(getattr(profile, name) for name in ACTIVITIES)) or 1.0
    return {name: round(getattr(profile, name) / seconds, 4) for name in ACTIVITIES}


def newest_timeline(records: Sequence[CommitRecord]) -> dict[str, Any] | None:
    """Return the timelines of the last trained step that has some, sorted by stage, for report.json."""
    for record in reversed(records):
        lanes = [
            {"name": name, "stage": record.stages.get(name, 0), **asdict(profile.timeline)}
            for name, profile in sorted(record.profiles.items(), key=lambda one: (record.stages.get(one[0], 0), one[0]))
            if profile.timeline is not None
        ]
        if lanes and record.tokens:
            whole = {} if record.round is None else {"round": list(record.round)}
            return {"step": record.step, **whole, "participants": lanes}
    return None


def profile_dict(profile: StepProfile) -> dict[str, Any]:
    """Return the profile of a participant for report.json."""
    return {
        "time": time_shares(profile),
        "flops_per_s": profile.flops_per_s,
        "mfu": profile.mfu,
        "peak_memory_bytes": profile.peak_memory,
    }
