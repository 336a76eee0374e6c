"""The stage and the state of each of a run's participants over time, as the report shows them.

The report passes on the participants of every status. Statuses in which stage and state stay the same are merged into
one *segment*. The page draws each participant's segments as a *lane*.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from pydantic import TypeAdapter

from actors.interface.status import ParticipantStatus
from actors.steps.consensus.commit_record import StepProfile
from orchestrator.telemetry.profile.run_profile import RunProfile, profile_dict

MAX_SEGMENTS = 100
"""The most segments of one participant. Beyond this, the shortest becomes part of the one before it."""


@dataclass
class Segment:
    """A period in which a participant's stage and state did not change; Unix time in seconds."""

    start: float
    end: float
    stage: int
    state: str


@dataclass
class ParticipantTimeline:
    """One participant: its last status, and its segments in order."""

    status: ParticipantStatus
    segments: list[Segment] = field(default_factory=list)
    max_share: float = 0.0
    segments_merged: int = 0
    is_watched: bool = True
    """Whether the participant is being watched. False if the segments are those of an earlier process, so that nothing
    is known about the time since."""

    @classmethod
    def from_dict(cls, entry: Mapping[str, Any]) -> ParticipantTimeline:
        """Read what `to_dict` has returned. Raises LookupError, TypeError, ValueError."""
        status = TypeAdapter(ParticipantStatus).validate_python({**entry, "address": "", "data_ok": True})
        first, *later = TypeAdapter(list[Segment]).validate_python(entry["segments"])
        return cls(status, [first, *later], status.share, int(entry["segments_merged"]), is_watched=False)

    def update(self, status: ParticipantStatus, time: float) -> None:
        """Extend the last segment, or begin a new one if stage or state has changed."""
        self.status = status
        self.max_share = max(self.max_share, status.share)
        last = self.segments[-1] if self.segments and self.is_watched else None
        self.is_watched = True
        if last is not None:
            last.end = max(last.end, time)
        if last is None or (last.stage, last.state) != (status.stage, status.state):
            self.segments.append(Segment(time, time, status.stage, status.state))
        if len(self.segments) > MAX_SEGMENTS:
            segments = self.segments
            shortest = min(range(1, len(segments) - 1), key=lambda place: segments[place].end - segments[place].start)
            segments[shortest - 1].end = segments.pop(shortest).end
            self.segments_merged += 1

    def to_dict(self, profile: StepProfile | None, recent: StepProfile | None) -> dict[str, Any]:
        """Return its entry of `participants` in report.json."""
        status = self.status
        return {
            "name": status.name,
            "stage": status.stage,
            "parameters": status.parameters,
            "share": status.share,
            "first_layer": status.first_layer,
            "last_layer": status.last_layer,
            "embedding": status.embedding,
            "head": status.head,
            "state": status.state,
            "devices": status.devices,
            "holder": status.role == "holder",
            "tokens_per_s": status.tokens_per_s,
            "first_seen": self.segments[0].start,
            "last_seen": self.segments[-1].end,
            "segments": [vars(segment).copy() for segment in self.segments],
            "segments_merged": self.segments_merged,
            "profile": None if profile is None else profile_dict(profile, recent),
        }


class ParticipantTimelines:
    """All participants that a run has had, by name."""

    def __init__(self) -> None:
        self._lanes: dict[str, ParticipantTimeline] = {}

    def update(self, participants: Iterable[ParticipantStatus], time: float) -> None:
        """Update some or all participants. Those that are missing keep their last status."""
        for status in participants:
            self._lanes.setdefault(status.name, ParticipantTimeline(status)).update(status, time)

    def restore(self, entries: Iterable[Mapping[str, Any]]) -> None:
        """Take the participants of an earlier report. Raises like `ParticipantTimeline.from_dict`."""
        for lane in map(ParticipantTimeline.from_dict, entries):
            self._lanes.setdefault(lane.status.name, lane)

    def set_away(self, names: Iterable[str], time: float) -> None:
        """Mark these participants as dead, if their last status is from an earlier process."""
        for lane in filter(None, map(self._lanes.get, names)):
            if not lane.is_watched:
                lane.update(dataclasses.replace(lane.status, state="dead"), time)

    def end_all(self, time: float) -> None:
        """Mark all present participants as having left, because the run goes on with others."""
        for lane in self._lanes.values():
            if lane.status.state not in ("dead", "left"):
                lane.update(dataclasses.replace(lane.status, state="left"), time)

    def close(self, time: float) -> None:
        """Extend the last segments of all participants that are not dead to the end of the run."""
        for lane in self._lanes.values():
            if lane.status.state != "dead" and lane.is_watched:
                lane.segments[-1].end = max(lane.segments[-1].end, time)

    @property
    def max_share(self) -> float | None:
        """Largest share of the model that one participant ever held; None without participants."""
        return max((lane.max_share for lane in self._lanes.values()), default=None)

    def to_list(self, profile: RunProfile) -> list[dict[str, Any]]:
        """Return the entries for report.json, by stage and name."""
        ordered = sorted(self._lanes.values(), key=lambda lane: (lane.status.stage, lane.status.name))
        return [
            lane.to_dict(profile.participants.get(lane.status.name), profile.recent.get(lane.status.name))
            for lane in ordered
        ]
