"""What a step takes: microbatches through the stages, averaging between replicas, the vote, the update.

With local steps, it is a mean step: it has its share of the round's average and vote.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from statistics import fmean, median

import numpy as np

from actors.steps.averaging.ownership import sent_vectors, weights_for
from actors.steps.consensus.committee import COMMITTEE_SIZE
from actors.steps.consensus.decision import FEW
from actors.steps.large_mesh.grid import grid_weights
from actors.steps.large_mesh.size import LINK_SHARE
from actors.steps.pipeline.schedules import PipelineSchedule
from actors.steps.shared.setup import StepSetup
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.steps.pipeline_simulation import (
    BoundaryBytes,
    PipelineSimulation,
    PipelineTimes,
    PipelineWork,
    StageReplica,
)

MAX_VISITS = 5_000
"""Microbatches times stages that are simulated. If a step has more, only some of its replicas are simulated, with their
share of the microbatches. Replicas differ little from those beside them, and `crowding` adds what the others cost."""


def choose_routes(stages: Sequence[Sequence[int]], speeds: Sequence[float], microbatches: int) -> list[tuple[int, ...]]:
    """Return the replica of each stage for every microbatch, by the rule of `actors/steps/shared/route_choice.py`.

    Each microbatch goes to the replica that would be done first if it never waited. A part of the load is random, so
    that replicas do not always exchange with the same ones.

    Args:
        stages: numbers of the replicas of each stage.
        speeds: of all replicas, by number, in any unit.
        microbatches: of the step.
    """
    random = np.random.default_rng(0)
    columns = []
    for replicas in stages:
        numbers = np.array(replicas)
        rates = np.array([speeds[number] for number in replicas])
        if len(numbers) == 1:
            columns.append([replicas[0]] * microbatches)
            continue
        assigned = np.ones(len(numbers))
        chosen = []
        for extra in random.uniform(0, 0.5, (microbatches, len(numbers))):
            best = int(np.argmin((assigned + extra) / rates))
            assigned[best] += 1
            chosen.append(int(numbers[best]))
        columns.append(chosen)
    return list(zip(*columns, strict=True))


UNLIMITED = 1e12
"""Bytes/s that stand for an unlimited link where rates are compared."""

# Of a decision's head; and for each member, of a commit's details and of its orders (`scripts/bench scale`).
HEAD_BYTES = 1200
DETAIL_BYTES = 130
ORDER_BYTES = 1000

FANOUT = 10
"""`StepSetup.fanout`."""


def crowding(replicas: float, microbatches: float, link_share: float) -> float:
    """Return how much longer a step takes because messages share busy uplinks, in round trips of a microbatch.

    It is fitted to simulations of 4 to 12 stages with up to 40 replicas, and is right to about a quarter.

    Args:
        replicas: of a stage.
        microbatches: of each replica.
        link_share: the part of the time in which the busiest link is in use.
    """
    return max(0.0, math.log(replicas / 2)) * math.sqrt(microbatches / 128) * link_share**3


@dataclass(frozen=True)
class PlannedStep:
    """One step of a run, as far as its duration depends on it."""

    replicas: Sequence[StageReplica]
    microbatches: int
    boundaries: Sequence[BoundaryBytes]
    """The bytes that pass between each stage and the next one."""
    gradient_bytes: Sequence[float]
    """Bytes that each stage's replicas average."""
    schedule: PipelineSchedule
    update_s: float = 0.0
    """Longest time to export a gradient and to apply an update."""
    decision_bytes: float = 0.0
    """If all members vote, the leader sends them to each other one twice: as its proposal, and when it is decided."""
    round_steps: float = 1.0
    """Steps that share one average and one decision."""
    rounding_s: Sequence[float] = ()
    """Least time of each stage's average, however fast its links are."""
    sent_vectors: Sequence[float] = ()
    """How many times its stage's vector each replica sends in an average, if holders take part in it."""
    averaging_connections: Sequence[HomeConnection] = ()
    """What each replica's connection carries in an average, if that is not what it carries between stages."""

    @cached_property
    def stages(self) -> tuple[tuple[int, ...], ...]:
        """Numbers of the replicas of each stage."""
        found: list[list[int]] = [[] for _ in self.gradient_bytes]
        for number, replica in enumerate(self.replicas):
            found[replica.stage].append(number)
        return tuple(map(tuple, found))

    def forecast(self, *, record: bool = False, pipeline: PipelineTimes | None = None) -> StepForecast:
        """Simulate the step, unless its `pipeline` is known. With `record`, keep its timeline."""
        rounding = self.rounding_s or [0.0] * len(self.stages)
        averaging = tuple(
            allreduce_s(self._averaging(group), nbytes, least) / self.round_steps
            for group, nbytes, least in zip(self.stages, self.gradient_bytes, rounding, strict=True)
        )
        delays = [replica.connection.delay_s for replica in self.replicas]
        sent = leader_bytes(len(self.replicas), self.decision_bytes)
        decision_s = fmean(sent / replica.connection.up for replica in self.replicas)
        agreement = agreement_s(delays, self.round_steps) + decision_s / self.round_steps
        return StepForecast(pipeline or self._pipeline(record), averaging, agreement + self.update_s)

    def _averaging(self, group: Sequence[int]) -> list[HomeConnection]:
        if self.averaging_connections:
            return [self.averaging_connections[number] for number in group]
        return [self.replicas[number].connection for number in group]

    def _speed(self, replica: StageReplica) -> float:
        """Return the microbatches per second that its device, its uplink and its downlink allow."""
        return 1 / max(replica.microbatch_s, self._link_s(replica))

    def _link_s(self, replica: StageReplica) -> float:
        """Return how long a microbatch occupies its uplink, or its downlink if that is longer."""
        nothing = BoundaryBytes(0, 0)
        before, after = (nothing, *self.boundaries, nothing)[replica.stage : replica.stage + 2]
        sent = before.backward + after.forward
        received = before.forward + after.backward
        return max(sent / replica.connection.up, received / replica.connection.down)

    def _further_crowding_s(self, share: float) -> float:
        """Return how much longer all replicas take than this share of them, with its share of the microbatches."""
        stages = [[self.replicas[number] for number in group] for group in self.stages]
        speeds = [sum(map(self._speed, stage)) for stage in stages]
        round_trip_s = 0.0
        link_share = 0.0
        for stage, speed in zip(stages, speeds, strict=True):
            round_trip_s += fmean(self._visit_s(replica) for replica in stage)
            busy_at_full_speed = fmean(self._link_s(replica) * self._speed(replica) for replica in stage)
            # Every stage runs at the pace of the slowest one.
            link_share = max(link_share, busy_at_full_speed * min(speeds) / speed)
        replicas = len(self.replicas) / len(stages)
        microbatches_each = self.microbatches / replicas
        crowding_of_all = crowding(replicas, microbatches_each, link_share)
        crowding_of_sample = crowding(share * replicas, microbatches_each, link_share)
        return round_trip_s * (crowding_of_all - crowding_of_sample)

    def _visit_s(self, replica: StageReplica) -> float:
        """Return how long a microbatch spends at a replica and on its links, forward and backward, without queues."""
        return replica.microbatch_s + self._link_s(replica) + 2 * replica.connection.delay_s

    def _pipeline(self, record: bool) -> PipelineTimes:
        """Simulate the microbatches, with every n-th replica if there are many."""
        n = max(1, min(len(self.stages) * self.microbatches // MAX_VISITS, *map(len, self.stages)))
        stages = [sorted(group, key=lambda number: self.replicas[number].microbatch_s) for group in self.stages]
        chosen = [number for group in stages for number in group[::n]]
        place = {number: index for index, number in enumerate(chosen)}
        groups = [[place[number] for number in group[::n]] for group in stages]
        # The samples have unequal shares of their stages' speeds. Slower or faster replicas make up for that.
        speeds = [self._speed(replica) for replica in self.replicas]
        shares = [sum(speeds[one] for one in group[::n]) / sum(speeds[one] for one in group) for group in stages]
        microbatches = math.ceil(self.microbatches * shares[0] - 1e-9)
        sampled = (self.replicas[number] for number in chosen)
        replicas = [_slowed(one, shares[one.stage] / shares[0]) for one in sampled]
        routes = choose_routes(groups, [self._speed(one) for one in replicas], microbatches)
        uses = Counter(at for route in routes for at in route)
        work = PipelineWork(replicas, routes, self.boundaries, self.schedule)
        times = PipelineSimulation(work, record=record).run()
        like = {number: place[group[at - at % n]] for group in stages for at, number in enumerate(group)}

        def of_all(values: Sequence[float]) -> list[float]:
            """Work follows speed, and a replica may be far slower than the sampled one that stands for it."""
            return [values[at] * speeds[number] / speeds[chosen[at]] for number, at in sorted(like.items())]

        def unslowed(values: Sequence[float]) -> list[float]:
            return [value * shares[one.stage] / shares[0] for value, one in zip(values, replicas, strict=True)]

        served = of_all(unslowed([uses[at] for at in range(len(replicas))]))
        computed_s = [count * one.microbatch_s for count, one in zip(served, self.replicas, strict=True)]

        return PipelineTimes(
            times.seconds + (self._further_crowding_s(len(chosen) / len(self.replicas)) if n > 1 else 0.0),
            computed_s if n > 1 else of_all(times.computed_s),
            of_all(unslowed(times.sent)),
            of_all(unslowed(times.received)),
            [replace(one, replica=chosen[one.replica]) for one in times.passes],
            [replace(one, replica=chosen[one.replica]) for one in times.link_uses],
        )

    def averaged_bytes(self, stage: int, replica: int | None = None) -> float:
        """Return the bytes of a step that a replica of a stage sends, and receives, when they average.

        replica: its number; None for the mean of the stage.
        """
        group = self.stages[stage]
        if self.sent_vectors:
            shares = [self.sent_vectors[number] for number in group]
        else:
            shares = allreduce_shares(self._averaging(group))
        share = fmean(shares) if replica is None else shares[group.index(replica)]
        return share * self.gradient_bytes[stage] / self.round_steps


def _slowed(replica: StageReplica, times: float) -> StageReplica:
    connection = replace(replica.connection, up=replica.connection.up / times, down=replica.connection.down / times)
    return replace(replica, microbatch_s=times * replica.microbatch_s, connection=connection)


@dataclass(frozen=True)
class StepForecast:
    """The duration of a step, by its parts."""

    pipeline: PipelineTimes
    averaging_by_stage: tuple[float, ...]
    """Seconds in which the replicas of each stage average. Stages do so at the same time."""
    agreement_s: float
    """Orders, votes and the update."""

    @property
    def averaging_s(self) -> float:
        """Seconds of the slowest stage."""
        return max(self.averaging_by_stage)

    @property
    def seconds(self) -> float:
        """From one commit to the next."""
        return self.pipeline.seconds + self.averaging_s + self.agreement_s


def allreduce_share(replicas: int) -> float:
    """Return how many times its gradient each replica sends: reduce-scatter, then all-gather."""
    return 2 * (replicas - 1) / replicas


def allreduce_shares(group: Sequence[HomeConnection]) -> list[float]:
    """Return the same for each replica, where those with a slow uplink own less of the average."""
    rates = [min(one.up, UNLIMITED) for one in group]
    if len(group) < 3 or min(rates) == max(rates):
        weights: tuple[int, ...] = ()
    else:  # with more replicas than links, a stage averages on a grid
        weights = grid_weights(rates) if len(group) > StepSetup.max_links * LINK_SHARE + 1 else weights_for(rates)
    if not weights:
        return [allreduce_share(len(group))] * len(group)
    total = sum(weights)
    return [sent_vectors(weight / total, len(group)) for weight in weights]


def allreduce_s(group: Sequence[HomeConnection], nbytes: float, rounding_s: float = 0.0) -> float:
    """Return how long the replicas of a stage exchange gradients of this size; both halves overlap on the links."""
    if len(group) < 2 or not nbytes:
        return 0.0
    shares = zip(allreduce_shares(group), group, strict=True)
    moving_s = max(share * nbytes / min(one.up, one.down) for share, one in shares)
    return max(moving_s, rounding_s) + 2 * max(one.delay_s for one in group)


def leader_bytes(members: int, decision_bytes: float) -> float:
    """Return what the leader sends in a step. `decision_bytes`: of a whole decision."""
    if members <= COMMITTEE_SIZE:
        return 2 * decision_bytes * (members - 1)
    with_details = COMMITTEE_SIZE - 1 + (members - 1 if members <= FEW else 0)
    heads = members - 1 if members <= StepSetup.max_links else COMMITTEE_SIZE - 1 + FANOUT
    return with_details * (HEAD_BYTES + DETAIL_BYTES * members) + heads * HEAD_BYTES + ORDER_BYTES * (members - 1)


def agreement_s(delays: Sequence[float], round_steps: float = 1.0) -> float:
    """Return how long orders and votes of a step travel, with these one-way delays of the participants.

    One after the other: the last microbatch's end to the leader, its order to average, all reports to the leader, its
    proposal, votes of more than half, the decision to the next leader, and its plan. The lead passes to another member
    with every step, so its delay is the mean. Between two steps of a round, only the first and the last travel. In a
    large mesh, the first three and the last also pass the forwarders of a tree.
    """
    if len(delays) == 1:
        return 0.0
    is_large = len(delays) > StepSetup.max_links
    forwarders = math.ceil(math.log(len(delays) - COMMITTEE_SIZE, FANOUT)) - 1 if is_large else 0
    passing = 2 * forwarders * fmean(delays)
    return 2 * fmean(delays) + passing + (3 * fmean(delays) + passing + max(delays) + median(delays)) / round_steps
