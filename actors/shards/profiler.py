"""Measures what a participant spends its time on: computing, waiting for links, and waiting for peers.

`ShardSupervisor` reports each job and operation to the `StepProfiler`, and the step protocol takes a `StepProfile` for
each of its reports. A *line* is one direction of the participant's network connection: its uplink or downlink. Some
steps also get a *timeline*, which shows what devices and lines did in each slice of time.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from heapq import nlargest
from typing import Protocol

from actors.interface.spec import ParticipantSpec
from actors.shards.group import JobResult, ShardTimes
from actors.steps.consensus.commit_record import MAX_SLICES, WORK, DeviceState, LineState, StepProfile, StepTimeline
from actors.steps.pipeline.schedules import schedule_of
from actors.steps.shared.round_lengths import is_due
from actors.steps.shared.shard_jobs import Job, JobKind
from actors.transport.emulation.shaping import Bucket
from actors.transport.links.busy_time import TransferTime
from actors.transport.wire.values import LinkInfo
from sharding.plan.flops import BACKWARD_COST, backward_cost, forward_flops

FIRST_SLICE_S = 2**-10
WORKING = (DeviceState.FORWARD, DeviceState.BACKWARD, DeviceState.WEIGHTS, DeviceState.UPDATE)
PASSES = {
    JobKind.FORWARD: 1,
    JobKind.EVALUATE: 1,
    JobKind.BACKWARD: BACKWARD_COST,
    JobKind.WEIGHTS: 0,
    JobKind.LOSS: 1 + BACKWARD_COST,
}
"""What each kind of job costs, in forward passes."""
STATES = {
    JobKind.FORWARD: DeviceState.FORWARD,
    JobKind.EVALUATE: DeviceState.FORWARD,
    JobKind.BACKWARD: DeviceState.BACKWARD,
    JobKind.WEIGHTS: DeviceState.WEIGHTS,
    JobKind.LOSS: DeviceState.BACKWARD,
}
TIMELINE_EVERY = 10
"""Steps 1, 11, 21 and so on, or their rounds, have a timeline. It makes a profile up to five times as large."""

# A profile names up to this many senders, whose tensors were arriving for more than this share of its time.
MAX_SENDERS = 8
MIN_SHARE = 0.05

NEW_LINK = LinkInfo("", "", True, None, 0, 0, 0)
DIGITS = 4
"""Decimals of the seconds in a profile, which is printed as text in metrics.jsonl."""


class TimelineRecorder:
    """Records what a participant does during one step, in a bounded number of equal slices of time.

    Slices are twice as long whenever there would be more than `MAX_SLICES`, so a step of any length fits.

    Args:
        began: time at which the step begins, in seconds. What is earlier is left out.
    """

    def __init__(self, began: float) -> None:
        self._began = began
        self._slice_s = FIRST_SLICE_S
        states = (*WORKING, DeviceState.AVERAGING, LineState.SENDING, LineState.RECEIVING)
        self._seconds: dict[DeviceState | LineState, list[float]] = {state: [0.0] * MAX_SLICES for state in states}

    def add(self, state: DeviceState | LineState, began: float, ended: float) -> None:
        """Add an interval. Those of different states may overlap."""
        self._make_room(ended)
        begin, end = (max(0.0, moment - self._began) / self._slice_s for moment in (began, ended))
        seconds = self._seconds[state]
        for index in range(int(begin), math.ceil(end)):
            seconds[index] += (min(end, index + 1) - max(begin, index)) * self._slice_s

    def timeline(self, now: float) -> StepTimeline:
        """Return the timeline from the beginning of the step until now."""
        self._make_room(now)
        indices = range(round((now - self._began) / self._slice_s))
        return StepTimeline(self._slice_s, "".join(map(self._devices, indices)), "".join(map(self._links, indices)))

    def _make_room(self, moment: float) -> None:
        while moment - self._began > MAX_SLICES * self._slice_s:
            self._slice_s *= 2
            for seconds in self._seconds.values():
                merged = [first + second for first, second in zip(seconds[::2], seconds[1::2], strict=True)]
                seconds[:] = merged + [0.0] * len(merged)

    def _devices(self, index: int) -> DeviceState:
        if self._mostly(index, *WORKING):
            return max(WORKING, key=lambda state: self._seconds[state][index])
        return DeviceState.AVERAGING if self._mostly(index, DeviceState.AVERAGING) else DeviceState.WAITING

    def _links(self, index: int) -> LineState:
        if self._mostly(index, LineState.SENDING):
            return LineState.BOTH if self._mostly(index, LineState.RECEIVING) else LineState.SENDING
        return LineState.RECEIVING if self._mostly(index, LineState.RECEIVING) else LineState.IDLE

    def _mostly(self, index: int, *states: DeviceState | LineState) -> bool:
        """Whether these states fill half of a slice at least."""
        return 2 * sum(self._seconds[state][index] for state in states) >= self._slice_s


class Links(Protocol):
    """What is read of the participant's transport."""

    transfers: TransferTime
    """Time in which tensors were on their way."""

    def links(self) -> tuple[LinkInfo, ...]:
        """Return the state of the link to each other member."""


class NoLinks:
    """Implements `Links` for a participant without others."""

    def __init__(self) -> None:
        self.transfers = TransferTime()

    def links(self) -> tuple[LinkInfo, ...]:
        """Return nothing."""
        return ()


class StepProfiler:
    """Divides a participant's time, from its first job on, into work and waiting. All calls come from one event loop.

    Shards measure their own work, and report it with each job. While they are idle, the time counts as waiting for the
    `link` as far as tensors were in transit. The rest counts as waiting for `peers` if gradients are being averaged.
    Each change between these states first calls `_settle`, which books the time since the previous change.

    A step calls `begin_step`, then `begin`, `working` and `computed` for each job, and `begin(averaging=True)` at the
    export of its gradient. `take` returns the totals and resets them.

    Args:
        spec: the participant.
        links: its transport.
        clock: seconds.
    """

    def __init__(
        self, spec: ParticipantSpec, links: Links | None = None, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._links = links or NoLinks()
        self._clock = clock
        self._up = spec.emulate.up_mbps
        self._down = spec.emulate.down_mbps
        self._allowed_bytes_per_s = spec.limits.up_mbps * 1e6 / 8
        self._peak_flops = self._job_flops = self._flops = 0.0
        self._passes: dict[JobKind, float] = dict(PASSES)
        self._began: float | None = None
        """When the present profile began; None before the first job."""
        self._settled_at = self._transfers = 0.0
        """The time of the last `_settle`, and the links' `transfers.seconds` at that time."""
        self._working = 0
        """Jobs and operations that the shards have now."""
        self._updating = 0
        """Updates and exports among them."""
        self._averaging = False
        self._lines = (self._links.transfers.uploads, self._links.transfers.downloads)
        # For uplink and downlink: the busy seconds at the last `_settle`, and those for microbatches that
        # `line_seconds` has yet to return.
        self._line_times = [0.0, 0.0]
        self._for_microbatches = [0.0, 0.0]
        self._lines_reported = [0.0, 0.0]
        """The time of both lines at the last report."""
        self._timeline: TimelineRecorder | None = None
        self._interval = spec.averaging.interval
        self._step = -1
        """The step that began last with a decision."""
        self._forward_share = schedule_of(spec.train).cost(JobKind.FORWARD) / schedule_of(spec.train).cost(JobKind.LOSS)
        """The forward pass's share of a job of the last stage, which computes both passes."""
        self._waited = {"link": 0.0, "peers": 0.0}
        self._times = self._reported = ShardTimes()
        self._seen: dict[str, LinkInfo] = {}
        """The links at the last report."""

    # Called by the supervisor of the shards

    def built(self, spec: ParticipantSpec, peak_flops: float) -> None:
        """Start counting from zero for shards that were just built."""
        self._peak_flops = peak_flops
        self._job_flops = float(spec.train.microbatch_size * forward_flops(spec.model, spec.stage, spec.train.seq_len))
        backward = backward_cost(spec.model, spec.stage, spec.train.seq_len)
        self._passes |= {JobKind.BACKWARD: backward, JobKind.LOSS: 1 + backward}
        self._times = self._reported = ShardTimes()

    @contextmanager
    def working(self, *, update: bool = False) -> Iterator[None]:
        """Count the shards as busy during the block. `update`: they work on an update, or a gradient's export."""
        self._settle()
        self._working += 1
        self._updating += update
        try:
            yield
        finally:
            self._settle()
            self._working -= 1
            self._updating -= update

    def begin(self, *, averaging: bool, step: int = 0) -> None:
        """Record that the participant begins to average in a step, or to compute microbatches."""
        self._settle()
        if not 0 <= step - self._step < self._interval:  # it has fetched the parameters, and missed the beginning
            self._timeline = None
        if self._began is None:
            self._began = self._settled_at
            self._link_news()
            self._line_news()
        self._averaging = averaging

    def begin_step(self, step: int) -> None:
        """Begin a step, whose predecessor was just decided, and start its timeline if one is due."""
        self.begin(averaging=False, step=step)
        self._step = step
        has_timeline = is_due(TIMELINE_EVERY, step - 1, self._interval)
        timeline = self._timeline = TimelineRecorder(self._clock()) if has_timeline else None
        for line, state in zip(self._lines, (LineState.SENDING, LineState.RECEIVING), strict=True):
            line.watch = None if timeline is None else partial(timeline.add, state)
            line.fade()

    def computed(self, job: Job, result: JobResult) -> None:
        """Add a finished job's FLOPs and times."""
        self._flops += self._job_flops * self._passes[job.kind]
        self._times = result.times
        if self._timeline is not None:
            now = self._clock()
            began = now - result.seconds
            middle = began + self._forward_share * result.seconds if job.kind is JobKind.LOSS else began
            self._timeline.add(DeviceState.FORWARD, began, middle)
            self._timeline.add(STATES[job.kind], middle, now)

    def line_seconds(self) -> tuple[float, float]:
        """Return the seconds that microbatches have used this participant's uplink and downlink since the last call."""
        seconds = self._for_microbatches
        self._for_microbatches = [0.0, 0.0]
        up, down = (used_s and used_s * line.own_share() for used_s, line in zip(seconds, self._lines, strict=True))
        return up, down

    def _settle(self) -> None:
        """Count the time since the last call in which the shards had nothing to do, and that of both lines."""
        now = self._clock()
        transfers = self._links.transfers.seconds
        if self._began is not None and not self._working:
            waited = now - self._settled_at
            link = min(waited, transfers - self._transfers)
            self._waited["link"] += link
            if self._averaging:
                self._waited["peers"] += waited - link
        for number, line in enumerate(self._lines):
            if self._began is not None and not self._averaging:
                self._for_microbatches[number] += line.seconds - self._line_times[number]
            self._line_times[number] = line.seconds
        if self._timeline is not None and self._working == self._updating and (self._updating or self._averaging):
            self._timeline.add(DeviceState.UPDATE if self._updating else DeviceState.AVERAGING, self._settled_at, now)
        self._settled_at = now
        self._transfers = transfers

    # Called by the step protocol

    def take(self) -> StepProfile:
        """Return what the time since the last call was spent on."""
        if self._began is None:
            return StepProfile()
        self._settle()
        seconds = self._settled_at - self._began
        self._began = self._settled_at
        waited = self._waited
        self._waited = {"link": 0.0, "peers": 0.0}
        flops = self._flops
        self._flops = 0.0
        times = self._times
        before = self._reported
        self._reported = times
        sent, received, arriving = self._link_news()
        sending, receiving = self._line_news()
        rates = (self._links.transfers.uploads.bytes_per_s(), self._allowed_bytes_per_s)
        return StepProfile(
            seconds=round(seconds, DIGITS),
            **{name: round(max(0.0, getattr(times, name) - getattr(before, name)), DIGITS) for name in WORK},
            **{name: round(value, DIGITS) for name, value in waited.items()},
            uplink=_line_seconds(sent, self._up),
            downlink=_line_seconds(received, self._down),
            arriving={name: round(arrived, DIGITS) for name, arrived in arriving if arrived > MIN_SHARE * seconds},
            flops=flops,
            peak_flops=self._peak_flops,
            peak_memory=times.peak_memory,
            timeline=None if self._timeline is None else self._timeline.timeline(self._settled_at),
            up_bytes_per_s=round(min(filter(None, rates), default=0.0), 0),
            down_bytes_per_s=round(self._links.transfers.downloads.limit_bytes_per_s(), 0),
            sending=sending,
            receiving=receiving,
        )

    def _line_news(self) -> list[float]:
        """Return the seconds in which tensors have passed the uplink and the downlink since the last call."""
        before = self._lines_reported
        self._lines_reported = [line.seconds for line in self._lines]
        return [round(now - earlier, DIGITS) for now, earlier in zip(self._lines_reported, before, strict=True)]

    def _link_news(self) -> tuple[int, int, list[tuple[str, float]]]:
        """Return bytes sent and received since the last call, and the senders that took the longest."""
        links = {link.peer_id: link for link in self._links.links()}
        before = self._seen
        self._seen = links
        sent = received = 0
        arriving = []
        for peer, link in links.items():
            old = before.get(peer, NEW_LINK)
            sent += max(0, link.sent_bytes - old.sent_bytes)
            received += max(0, link.received_bytes - old.received_bytes)
            arriving.append((link.name, link.arriving_s - old.arriving_s))
        return sent, received, nlargest(MAX_SENDERS, arriving, key=lambda sender: sender[1])


def _line_seconds(nbytes: int, mbps: float) -> float:
    """Return how long an emulated line needs for this many bytes; 0 if it is not limited."""
    return round(Bucket(mbps).charge(0.0, max(0, nbytes), busy=False), DIGITS)
