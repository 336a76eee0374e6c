"""What limits the speed of a planned run."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from orchestrator.planning.layouts.forecasts import PlannedLayout
from orchestrator.planning.layouts.link_rates import SERIAL_BYTES_PER_S, host_rate
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.steps.planned_step import PlannedStep


class LimitKind(StrEnum):
    """What most of a step's time is spent on."""

    COMPUTE = "compute"
    """One device computes almost all the time."""
    LINK = "link"
    """One uplink or downlink is used almost all the time."""
    LATENCY = "latency"
    """Participants wait for messages that are on their way."""
    FILLING = "filling"
    """Stages wait for the first microbatches, and after the last ones."""
    AVERAGING = "averaging"
    """The replicas of a stage exchange gradients."""
    LAB_LINK = "lab_link"
    """The connection that a lab's machines share is used almost all the time."""


@dataclass(frozen=True)
class SpeedLimit:
    """What limits a run."""

    kind: LimitKind
    share: float
    """Part of the step's duration."""
    stage: int | None = None
    """Stage of the slowest device or connection, if the limit is one."""
    participant: int | None = None
    """The number of the participant that limits the run."""
    uplink: bool = False
    """If the limit is a link, whether it is the uplink."""


class Resource(StrEnum):
    """What a layout would need more of to be faster. The values fit into a table."""

    GPUS = "compute"
    BUS = "bus"
    """Between the GPUs of a node."""
    BANDWIDTH = "bandwidth"
    NETWORK = "lab's network"
    """Between a node and its site's link, or its site's other nodes."""
    CORES = "CPU cores"
    """They encrypt and copy a node's traffic."""
    GIL = "GIL"
    """The serial part of that work."""
    RELAY = "relay"
    WINDOWS = "TCP windows"
    LATENCY = "latency"
    FILLING = "filling"
    AVERAGING = "averaging"

    @property
    def carries_traffic(self) -> bool:
        """Whether it bounds the bytes between stages, so that more work for each byte would make up for it."""
        of_host = (Resource.CORES, Resource.GIL)
        return self in (Resource.BANDWIDTH, Resource.NETWORK, Resource.RELAY, Resource.WINDOWS, *of_host)


@dataclass(frozen=True)
class Bound:
    """The cause of a `SpeedLimit`."""

    resource: Resource
    share: float
    """The part of a step for which it is busy."""
    machine: str
    """The name of the participant that has it; empty if it belongs to none."""
    computing_share: float
    """The part of a step for which the busiest GPUs compute. More of the resource gains no more than the rest."""

    @property
    def is_near_compute(self) -> bool:
        """Whether the GPUs are within a tenth of being the bound, so that the resource is not worth blaming."""
        return self.computing_share >= 0.9 * self.share


def bound_of(planned: PlannedLayout, participants: Sequence[PlannedParticipant]) -> Bound:
    """Return what really bounds a layout. A connection that is busy may carry far less than its bandwidth."""
    limit = speed_limit(planned)
    match limit.kind:
        case LimitKind.COMPUTE:
            use = planned.boxes[planned.members.index(limit.participant)] if planned.boxes else None
            resource = Resource.BUS if use and use.bus_s > use.microbatch_s / 2 else Resource.GPUS
        case LimitKind.LINK:
            resource = _link_resource(planned, participants, limit)
        case LimitKind.LAB_LINK:
            resource = Resource.BANDWIDTH
        case LimitKind.LATENCY | LimitKind.FILLING | LimitKind.AVERAGING:
            resource = Resource(limit.kind.value)
    name = "" if limit.participant is None else participants[limit.participant].name
    return Bound(resource, limit.share, name, max(planned.forecast.pipeline.computed_s) / planned.forecast.seconds)


def _link_resource(planned: PlannedLayout, participants: Sequence[PlannedParticipant], limit: SpeedLimit) -> Resource:
    assert limit.participant is not None
    machine = participants[limit.participant]
    site = machine.site
    reached = planned.step.replicas[planned.members.index(limit.participant)].connection
    rate, line = (reached.up, machine.connection.up) if limit.uplink else (reached.down, machine.connection.down)
    if math.isclose(rate, SERIAL_BYTES_PER_S):
        return Resource.GIL
    if math.isclose(rate, host_rate(machine)):
        return Resource.CORES
    if rate >= 0.99 * line:
        return Resource.BANDWIDTH
    if site and math.isclose(rate, site.network.up):
        return Resource.NETWORK
    if any(other.site and other.site.is_relayed for other in participants):
        return Resource.RELAY
    shares_line = site is not None and sum(other.site == site for other in participants) > 1
    return Resource.BANDWIDTH if machine.lab or shares_line else Resource.WINDOWS


def speed_limit(planned: PlannedLayout) -> SpeedLimit:
    """Return what the largest part of a step is spent on."""
    step = planned.step
    forecast = planned.forecast
    pipeline = planned.forecast.pipeline

    def place(replica: int) -> tuple[int, int]:
        return step.replicas[replica].stage, planned.members[replica]

    numbers = range(len(step.replicas))
    up = [pipeline.sent[number] / step.replicas[number].connection.up for number in numbers]
    down = [pipeline.received[number] / step.replicas[number].connection.down for number in numbers]
    device = max(numbers, key=lambda number: pipeline.computed_s[number])
    link = max(numbers, key=lambda number: max(up[number], down[number]))
    compute_s = pipeline.computed_s[device]
    link_s = max(up[link], down[link])
    lab_up_s = lab_down_s = 0.0
    if (lab := planned.lab_traffic) is not None:
        lab_up_s = lab.sent / lab.connection.up
        lab_down_s = lab.received / lab.connection.down
    waiting_s = pipeline.seconds - max(compute_s, link_s, lab_up_s, lab_down_s) + forecast.agreement_s
    if lab is not None:  # the averages take the same link
        lab_up_s += lab.averaged / lab.connection.up
        lab_down_s += lab.averaged_in / lab.connection.down
    lab_s = max(lab_up_s, lab_down_s)
    delay_s = _delays(step) + forecast.agreement_s
    total = forecast.seconds
    waiting = LimitKind.LATENCY if delay_s > waiting_s / 2 else LimitKind.FILLING
    limits = [
        SpeedLimit(LimitKind.COMPUTE, compute_s / total, *place(device)),
        SpeedLimit(LimitKind.LINK, link_s / total, *place(link), uplink=up[link] >= down[link]),
        SpeedLimit(waiting, waiting_s / total),
        SpeedLimit(LimitKind.AVERAGING, forecast.averaging_s / total, _slowest_average(planned)),
        SpeedLimit(LimitKind.LAB_LINK, lab_s / total, uplink=lab_up_s >= lab_down_s),
    ]
    return max(limits, key=lambda limit: limit.share)


def _delays(step: PlannedStep) -> float:
    """Return how long messages are on their way, those of microbatches that are in flight together counted once."""
    stages = len(step.stages)
    schedule = step.schedule
    together = len(step.stages[0]) * schedule.in_flight(stages)
    round_trip = 2 * sum(step.replicas[group[0]].connection.delay_s for group in step.stages[:-1])
    return round_trip * max(1.0, step.microbatches / together)


def _slowest_average(planned: PlannedLayout) -> int:
    seconds = planned.forecast.averaging_by_stage
    return seconds.index(max(seconds))
