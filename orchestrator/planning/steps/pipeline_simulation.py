"""Simulates the microbatches of one step: devices, links and the order of work are those of a run.

It follows `actors/steps/pipeline/`: origins keep a bounded number of microbatches in flight, each replica computes in
the order of its schedule, and results travel over links that share their participants' connections.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from actors.steps.pipeline.schedules import PipelineSchedule
from actors.steps.shared.shard_jobs import COUNTED, JobKind
from orchestrator.planning.steps.connections import HomeConnection, SharedDownlink, SharedUplink, TransferredMessage

Route = Sequence[int]
"""Number of the replica that serves each stage."""


@dataclass(frozen=True)
class StageReplica:
    """One participant that serves a stage."""

    stage: int
    microbatch_s: float
    """Time for a microbatch, forward and backward pass together."""
    connection: HomeConnection = field(default_factory=HomeConnection)


@dataclass(frozen=True)
class BoundaryBytes:
    """What one microbatch sends between two stages."""

    forward: float
    """Bytes of its activation."""
    backward: float
    """Bytes of the activation's gradient."""


@dataclass(frozen=True)
class PipelineWork:
    """The microbatches of a step. The replica of stage 0 originates each microbatch that it serves."""

    replicas: Sequence[StageReplica]
    routes: Sequence[Route]
    """Route of each microbatch."""
    boundaries: Sequence[BoundaryBytes]
    """The bytes that pass between each stage and the next one."""
    schedule: PipelineSchedule


@dataclass(frozen=True, order=True)
class ComputedPass:
    """A pass on the timeline of a step."""

    replica: int
    begin: float
    end: float
    kind: JobKind
    microbatch: int


@dataclass(frozen=True)
class LinkUse:
    """A time in which a replica sends or receives."""

    replica: int
    begin: float
    end: float


@dataclass
class PipelineTimes:
    """What a simulated step took. Lists have one entry for each replica."""

    seconds: float
    """The time from the first pass to the last one."""
    computed_s: list[float]
    """Time in which the device computed."""
    sent: list[float]
    """The bytes that each replica has sent."""
    received: list[float]
    """The bytes that each replica has received."""
    passes: list[ComputedPass] = field(default_factory=list)
    """The timeline, if it was recorded."""
    link_uses: list[LinkUse] = field(default_factory=list)


class _Device:
    """The passes that wait at a replica, and those that its device has been given."""

    def __init__(self, replica: StageReplica, stages: int, schedule: PipelineSchedule) -> None:
        self.stage = replica.stage
        self._microbatch_s = replica.microbatch_s
        self._schedule = schedule
        self._may_stash = schedule.stashed(stages, replica.stage)
        self._forward: deque[tuple[JobKind, int]] = deque()
        self._backward: deque[tuple[JobKind, int]] = deque()
        self._weights: deque[tuple[JobKind, int]] = deque()
        self._given: deque[tuple[JobKind, int]] = deque()
        self._stashed = self._kept = 0
        """Microbatches between forward and backward pass, and between forward pass and weight gradients."""
        self._may_keep = schedule.in_flight(stages)
        self.computing = False

    def add(self, kind: JobKind, microbatch: int) -> None:
        """A pass has its input."""
        queues = {JobKind.BACKWARD: self._backward, JobKind.WEIGHTS: self._weights}
        queues.get(kind, self._forward).append((kind, microbatch))

    def begin(self) -> float | None:
        """Return how long the next pass takes if it begins now, else None."""
        while len(self._given) < self._schedule.queued and (queue := self._next_queue()):
            kind, _ = queue[0]
            self._stashed += (kind is JobKind.FORWARD) - (kind is JobKind.BACKWARD)
            self._kept += (kind in (JobKind.FORWARD, JobKind.LOSS)) - (kind is JobKind.WEIGHTS)
            self._given.append(queue.popleft())
        if self.computing or not self._given:
            return None
        self.computing = True
        return self._schedule.cost(self._given[0][0]) * self._microbatch_s

    def end(self) -> tuple[JobKind, int]:
        """Return the pass that has ended."""
        self.computing = False
        return self._given.popleft()

    def _next_queue(self) -> deque[tuple[JobKind, int]] | None:
        forward = self._forward if self._stashed < self._may_stash else None
        queues = (self._backward, forward) if self._schedule.backward_first else (forward, self._backward)
        found = queues[0] or queues[1]
        if not found:
            return None if self._given else self._weights
        return self._weights if self._weights and found is forward and self._kept >= self._may_keep else found


class PipelineSimulation:
    """One step in virtual time. `run` may be called once.

    Args:
        work: the microbatches.
        record: keep the timeline.
    """

    def __init__(self, work: PipelineWork, *, record: bool = False) -> None:
        self._work = work
        self._schedule = work.schedule
        self._record = record
        stages = max(replica.stage for replica in work.replicas) + 1
        self._last_stage = stages - 1
        self._devices = [_Device(replica, stages, work.schedule) for replica in work.replicas]
        self._connections = [replica.connection for replica in work.replicas]
        self._uplinks = [SharedUplink[tuple[JobKind, int]](one.up) for one in self._connections]
        self._downlinks = [SharedDownlink(one) for one in self._connections]
        self._may_fly = work.schedule.in_flight(stages)
        self._flying = [0] * len(work.replicas)
        self._origin_queues: dict[int, deque[int]] = {}
        for microbatch, route in enumerate(work.routes):
            self._origin_queues.setdefault(route[0], deque()).append(microbatch)
        self._events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._numbers = count()
        self._now = 0.0
        nothing = [0.0] * len(work.replicas)
        self._times = PipelineTimes(0.0, list(nothing), list(nothing), list(nothing))

    def run(self) -> PipelineTimes:
        """Return what the step takes."""
        for origin in self._origin_queues:
            self._originate(origin)
        while self._events:
            self._now, _, act, arguments = heapq.heappop(self._events)
            act(*arguments)
        return self._times

    def _at(self, time: float, act: Callable[..., None], *arguments: Any) -> None:
        heapq.heappush(self._events, (time, next(self._numbers), act, arguments))

    # Devices

    def _originate(self, origin: int) -> None:
        queue = self._origin_queues[origin]
        while queue and self._flying[origin] < self._may_fly:
            self._flying[origin] += 1
            self._received(origin, JobKind.FORWARD, queue.popleft())

    def _received(self, replica: int, kind: JobKind, microbatch: int) -> None:
        device = self._devices[replica]
        one_pass = kind is JobKind.FORWARD and device.stage == self._last_stage and self._schedule.loss_is_one_pass
        device.add(JobKind.LOSS if one_pass else kind, microbatch)
        self._compute(replica)

    def _compute(self, replica: int) -> None:
        seconds = self._devices[replica].begin()
        if seconds is not None:
            self._at(self._now + seconds, self._computed, replica, self._now)

    def _computed(self, replica: int, began: float) -> None:
        device = self._devices[replica]
        times = self._times
        kind, microbatch = device.end()
        times.computed_s[replica] += self._now - began
        if self._record:
            times.passes.append(ComputedPass(replica, began, self._now, kind, microbatch))
        times.seconds = self._now
        if kind in COUNTED and self._schedule.weights_apart:
            device.add(JobKind.WEIGHTS, microbatch)
            self._compute(replica)  # an origin notices afterwards that it may begin another microbatch
        if kind is not JobKind.WEIGHTS:
            self._pass_on(replica, kind, microbatch)
        self._compute(replica)

    def _pass_on(self, replica: int, kind: JobKind, microbatch: int) -> None:
        stage = self._devices[replica].stage
        route = self._work.routes[microbatch]
        if kind is JobKind.FORWARD and stage < self._last_stage:
            self._send(replica, route[stage + 1], self._work.boundaries[stage].forward, JobKind.FORWARD, microbatch)
        elif kind is JobKind.FORWARD:
            self._devices[replica].add(JobKind.BACKWARD, microbatch)
        elif stage > 0:
            self._send(
                replica, route[stage - 1], self._work.boundaries[stage - 1].backward, JobKind.BACKWARD, microbatch
            )
        else:
            self._flying[replica] -= 1
            self._originate(replica)

    # Links

    def _send(self, sender: int, to: int, nbytes: float, kind: JobKind, microbatch: int) -> None:
        self._times.sent[sender] += nbytes
        self._times.received[to] += nbytes
        message = TransferredMessage(to, nbytes, (kind, microbatch), began=self._now)
        if math.isinf(self._connections[sender].up):
            self._left(sender, message)
        else:
            self._uplinks[sender].put(self._now, message)
            self._await_uplink(sender)

    def _await_uplink(self, sender: int) -> None:
        uplink = self._uplinks[sender]
        end = uplink.next_end()
        if end < math.inf:
            self._at(end, self._uplink_free, sender, uplink.version)

    def _uplink_free(self, sender: int, version: int) -> None:
        uplink = self._uplinks[sender]
        if version == uplink.version:  # else another message has changed the time since
            self._left(sender, uplink.take(self._now))
            self._await_uplink(sender)

    def _left(self, sender: int, message: TransferredMessage[tuple[JobKind, int]]) -> None:
        delay = self._connections[sender].delay_s
        arrival = self._downlinks[message.to].arrival(message.nbytes, message.began + delay, self._now + delay)
        if self._record:
            uses = LinkUse(sender, message.began, self._now), LinkUse(message.to, message.began + delay, arrival)
            self._times.link_uses += uses
        self._at(arrival, self._received, message.to, *message.content)
