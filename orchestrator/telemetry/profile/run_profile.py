"""Adds up what the participants of a run spend their time on.

Each commit record has a *profile* for every participant: its seconds of computing and of waiting. The report and the
progress display each add these up in a `RunProfile`, and ask it for the bottleneck. `status_bottleneck` does the same
for `tessera status`, from the newest steps only.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from heapq import nlargest
from typing import Any

from actors.interface.status import Event, MeshStatus, ParticipantStatus
from actors.run_events.participant import ProcessorWait
from actors.steps.consensus.commit_record import WAITS, WORK, CommitRecord, StepProfile, add_profiles
from orchestrator.telemetry.format.states import ABSENT
from orchestrator.telemetry.profile.bottleneck import Bottleneck, Limit, find_bottleneck
from sharding.extensions import Hook

ACTIVITIES = (*WORK, *WAITS, "idle")
"""What the whole time of a participant consists of."""
MAX_SENDERS = 64
"""How many senders stay in a participant's sums, those with the largest times: in a long run, senders come and go."""
MIN_SHORTAGE = 0.3
"""A machine that was short of processors for less of the run does not limit it."""

_ROUND_BOTTLENECKS: Hook[Callable[[MeshStatus], Bottleneck | None]] = Hook(
    "orchestrator", "round_bottleneck", "round_bottleneck"
)
"""Lets an extension name the bottleneck of the newest round, which it knows better if its rounds measure links."""


@dataclass
class Period:
    """The steps since the participants last changed."""

    stages: Mapping[str, int] = field(default_factory=dict)
    first_step: int | None = None
    """Counted from 1; None if they have never changed."""
    profiles: dict[str, StepProfile] = field(default_factory=dict)
    changed_in: tuple[int, int] | None = None
    """The step or round of the change, while there is no later one. It includes the wait for a lost participant."""


class RunProfile:
    """The sums of all steps but the first step or round, which includes the time until everything is loaded.

    The bottleneck is that of the present participants: a departure or a join changes the others' load, too.
    So there are two sums: `participants` over the whole run, and `_period` since the last such change.

    Args:
        codec: the section of the run config, for advice.
    """

    def __init__(self, codec: Mapping[str, Any] | None = None) -> None:
        self.participants: dict[str, StepProfile] = {}
        self._period = Period()
        self._newest = (0, 0)
        """The era and the first step of the newest step or round."""
        self._lost: set[str] = set()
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
        """Take the layers of the stages, and who is lost. Commit records have neither."""
        for member in participants:
            self._layers |= layers_by_stage([member])
            if member.state == "dead":  # one that leaves hands its work over first, or goes because the run has ended
                self._lost.add(member.name)
            else:
                self._lost.discard(member.name)

    def add(self, record: CommitRecord) -> None:
        """Add a committed step."""
        if not record.tokens:
            return
        # A round of local steps has a record for each step. Its era and first step identify the whole round.
        decision = (record.era, record.step if record.round is None else record.round[0])
        if self._first in (None, decision):
            self._first = decision
            self._period.stages = record.stages
            return
        if record.stages and decision >= self._newest:  # missed steps may come late
            self._newest = decision
            self._follow_participants(decision, record.stages)
            _add_to(self._period.profiles, record.profiles)
        self._seconds += record.seconds
        self._boundary_bytes += sum(record.boundary_bytes.values())
        self._averaging_bytes += record.averaging_bytes
        _add_to(self.participants, record.profiles)

    def _follow_participants(self, decision: tuple[int, int], stages: Mapping[str, int]) -> None:
        """Begin a new period when the participants change, and again one step later to leave the change's wait out."""
        first_step = decision[1] + 1
        if not self._period.stages:
            self._period.stages = stages
        elif stages != self._period.stages:
            self._period = Period(stages, first_step, changed_in=decision)
        elif self._period.changed_in not in (None, decision):
            self._period = Period(stages, first_step)

    @property
    def recent(self) -> Mapping[str, StepProfile]:
        """The sums since the participants last changed; empty if they never have."""
        return {} if self._period.first_step is None else self._period.profiles

    @property
    def bottleneck(self) -> Bottleneck | None:
        """What limits the run; None while it is unknown."""
        period = self._period
        stages = present_stages(period.stages, self._lost)
        averaging = self._averaging_bytes / max(1, self._averaging_bytes + self._boundary_bytes)
        waits = {}
        for name, (short_s, waited_s) in self._shortages.items():
            seconds = max(short_s, self._seconds, self.participants.get(name, StepProfile()).seconds)
            if short_s > MIN_SHORTAGE * seconds:
                waits[name] = waited_s / seconds
        return find_bottleneck(period.profiles, stages, self._codec, averaging, waits, self._layers, period.first_step)


def _add_to(sums: dict[str, StepProfile], profiles: Mapping[str, StepProfile]) -> None:
    for name, profile in profiles.items():
        total = add_profiles([sums.get(name) or StepProfile(), profile])
        if len(total.arriving) > 2 * MAX_SENDERS:
            largest = nlargest(MAX_SENDERS, total.arriving.items(), key=lambda item: item[1])
            total = replace(total, arriving=dict(largest))
        sums[name] = total


def present_stages(stages: Mapping[str, int], absent: Collection[str]) -> dict[str, int]:
    """Return participant -> stage without the absent ones. Empty while a whole stage is gone: nobody is the bottleneck
    then."""
    present = {name: stage for name, stage in stages.items() if name not in absent}
    return present if set(present.values()) == set(stages.values()) else {}


def status_bottleneck(status: MeshStatus) -> Bottleneck | None:
    """Return what has limited the newest steps; None if that is unknown."""
    latest = status.latest
    averaging = latest.averaging_bytes if latest is not None else 0
    boundaries = sum(latest.boundary_bytes.values()) if latest is not None else 0
    absent = {member.name for member in status.participants if member.state in ABSENT}
    bottleneck = find_bottleneck(
        status.profiles,
        present_stages({member.name: member.stage for member in status.participants if member.stage >= 0}, absent),
        asdict(status.codec) if status.codec is not None else None,
        averaging / max(1, averaging + boundaries),
        status.processor_waits,
        layers_by_stage(status.participants),
    )
    if bottleneck is not None and bottleneck.limit is Limit.PROCESSORS:
        return bottleneck
    for round_bottleneck in _ROUND_BOTTLENECKS.all():
        of_round = round_bottleneck(status)
        if of_round is not None and absent.isdisjoint(of_round.participants):
            return of_round
    return bottleneck


def layers_by_stage(participants: Iterable[ParticipantStatus]) -> dict[int, int]:
    """Return how many layers each stage has."""
    return {member.stage: member.last_layer - member.first_layer for member in participants}


def time_shares(profile: StepProfile) -> dict[str, float]:
    """Return the share of the time that each activity took; they add up to 1 but for rounding."""
    seconds = max(profile.seconds, sum(getattr(profile, name) for name in ACTIVITIES)) or 1.0
    return {name: round(getattr(profile, name) / seconds, 4) for name in ACTIVITIES}


def newest_timeline(records: Sequence[CommitRecord]) -> dict[str, Any] | None:
    """Return the timelines of the last trained step that has some, sorted by stage, for report.json."""
    for record in reversed(records):
        lanes = [
            {"name": name, "stage": record.stages.get(name, 0), **asdict(profile.timeline)}
            for name, profile in sorted(
                record.profiles.items(), key=lambda item: (record.stages.get(item[0], 0), item[0])
            )
            if profile.timeline is not None
        ]
        if lanes and record.tokens:
            whole = {} if record.round is None else {"round": list(record.round)}
            return {"step": record.step, **whole, "participants": lanes}
    return None


def profile_dict(profile: StepProfile, recent: StepProfile | None = None) -> dict[str, Any]:
    """Return the profile of a participant for report.json. `recent` is that since the participants last changed."""
    return {
        "time": time_shares(profile),
        **({} if recent is None else {"recent": profile_dict(recent)}),
        "flops_per_s": profile.flops_per_s,
        "mfu": profile.mfu,
        "peak_memory_bytes": profile.peak_memory,
    }
