"""How long the rounds of an open run take, with its lab, its holders, its checks and its churn.

It is a formula and no simulation: a round has a hundred thousand passes, and its routes follow the shortest queues. So
the replicas of a stage finish together, and the slowest stage or the lab's link bounds the pace. A flowing round stays
below that bound by its queues (`queueing.py`). It fills and drains the pipeline once, and any other in each step.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache

import numpy as np
import numpy.typing as npt

from actors.interface.spec import ParticipantSections
from actors.open_run.home_fit import home_memory
from actors.shards.memory_fit import member_memory, without_bf16
from actors.steps.consensus.flow_orders import MOST_FLOWING_PARTS
from actors.steps.open_run import settings as open_settings
from actors.steps.open_run.settings import has_holders
from actors.steps.pipeline.schedules import schedule_of
from actors.steps.shared.setup import StepSections, StepSetup
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.forecasts import (
    DECISION_BYTES,
    HANDLING_S,
    HEADER_BYTES,
    MEMBER_BYTES,
    ROUTE_BYTES,
    LabTraffic,
    LayoutForecasts,
    PlannedLayout,
    RunLayout,
)
from orchestrator.planning.layouts.host_time import FLOWING_ROUND_S, flowing_average_s, inner_step_s
from orchestrator.planning.layouts.placement import Floats, Groups, Placement, stages_of
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.machines.box import local_with
from orchestrator.planning.machines.participant import Lab, PlannedParticipant
from orchestrator.planning.steps import churn
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.steps.open_average import (
    MOST_WITHOUT_GRID,
    OpenStage,
    StageTraffic,
    average_traffic,
    round_traffic,
)
from orchestrator.planning.steps.pipeline_simulation import PipelineTimes
from orchestrator.planning.steps.planned_step import UNLIMITED, StepForecast, agreement_s, crowding, leader_bytes
from orchestrator.planning.steps.queueing import microbatch_interval_s
from orchestrator.planning.worth.reached_loss import token_factor
from sharding.codecs.formats import Direction, boundary_bytes_per_token
from sharding.local_config import LocalConfig
from sharding.plan.memory import FP32, MemoryEstimate
from sharding.plan.optimizer_traits import common_values, ema_values, traits
from sharding.plan.partition import StageSpec
from sharding.plan.splits import Degrees
from sharding.train_config import TrainConfig

CHECK_BYTES = 2
"""A check sends this many times the bytes of the pass that it repeats."""

# Fitted to clean rounds of the real protocol in virtual time (`scripts/bench open --only rough`).
DRAIN_TRIPS = 1.1
"""Filling and draining a flowing round takes as long as this many round trips of a microbatch, queues included."""
AVERAGE_SLACK = 1.03
"""An average takes this many times as long as its bytes."""


def lab_of(participants: Sequence[PlannedParticipant]) -> Lab | None:
    """Return the lab to which some of the participants belong, if there is one."""
    return next((machine.lab for machine in participants if machine.lab), None)


def has_flowing_rounds(config: RunConfig) -> bool:
    """Whether `averaging.flowing` applies to a run."""
    return open_settings.has_flowing_rounds(StepSections(**StepSections.taken_from(config)))


def forecasts_for(
    config: RunConfig,
    participants: Sequence[PlannedParticipant],
    pipelines: dict[RunLayout, PipelineTimes] | None = None,
) -> LayoutForecasts:
    """Return the forecasts that suit a run. The arguments are those of `LayoutForecasts`."""
    if is_planned_as_open(config, participants):
        return OpenForecasts(config, participants)
    return LayoutForecasts(config, participants, pipelines)


def is_planned_as_open(config: RunConfig, participants: Sequence[PlannedParticipant]) -> bool:
    """Whether a run is open, and has what a simulated step lacks: a lab, or the wish for flowing rounds."""
    return bool(config.layout.reserved_stages) and (config.averaging.flowing or lab_of(participants) is not None)


@dataclass(frozen=True)
class _Work:
    """The microbatches of a mean step. Shapes are [numbers of microbatches] or [numbers, replicas of all stages]."""

    seconds: Floats
    served: Floats
    """The microbatches of each replica."""
    compute_s: Floats
    """The time for one microbatch. The next two are its bytes."""
    sent: Floats
    received: Floats
    lab_sent: Floats
    """The bytes of the step that leave the lab."""
    lab_received: Floats


@dataclass(frozen=True)
class _Average:
    """One stage's average in a mean round."""

    seconds: float
    sent_vectors: Sequence[float]
    """Those of each replica."""
    lab_sent: float
    """The bytes that leave the lab."""
    lab_received: float


class OpenForecasts(LayoutForecasts):
    """Predicts the layouts of one open run. Its estimates include the time that churn costs."""

    simulates = False

    def __init__(
        self, config: RunConfig, participants: Sequence[PlannedParticipant], costs: StageCosts | None = None
    ) -> None:
        """`costs` are those of the same config, if they are at hand: their estimates of memory take long."""
        machines = [replace(one, connection=one.lab.network) if one.lab else one for one in participants]
        super().__init__(config, machines)
        machines = list(self.participants)
        self._has_own_lines = True  # each machine has links to many others, and so many windows
        self.costs = costs or self.costs
        self.lab = lab_of(participants)
        self._flows = has_flowing_rounds(config)
        self._most_without_grid = MOST_FLOWING_PARTS if self._flows else MOST_WITHOUT_GRID
        self._run = ParticipantSections(**ParticipantSections.taken_from(config, model=self.costs.model))
        self._up = np.array([min(one.connection.up, UNLIMITED) for one in machines])
        self._down = np.array([min(one.connection.down, UNLIMITED) for one in machines])
        self._links = np.stack([self._up, self._down], axis=1)
        self._delays = np.array([(one.lab.internet if one.lab else one.connection).delay_s for one in machines])
        self._in_lab = np.array([one.lab is not None for one in machines])
        self._loss_rates = np.array([0.0 if one.lab else churn.loss_rate(one.stay_s) for one in machines])
        self._has_main_limits = any(one.on_gpu and one.machine_memory < math.inf for one in machines)
        self._reserved = cache(lambda stages: replace(config.layout, stages=stages).reserved)
        self._boundaries = cache(self._boundary_bytes)

    # What fits

    def founders_per_stage(self, layout: RunLayout) -> int:
        """Return the `layout.replicas` that starts the founders of a layout."""
        if self.lab is None:
            return layout.replicas
        return math.ceil(sum(int(self._in_lab[list(group)].sum()) for group in layout.groups) / layout.stages)

    def starts(self, layout: RunLayout) -> bool:
        """Whether `train` accepts the config with this layout's founders, and has room for its contributors."""
        return self._starts_with(layout, self.founders_per_stage(layout))

    def member_memory(self, stage: StageSpec, train: TrainConfig, machine: PlannedParticipant) -> MemoryEstimate:
        """Return what each shard of a machine needs for a stage, with its checks, beside further replicas."""
        run = self._run
        layout = replace(run.layout, stages=stage.stages, replicas=2)
        local = run.local if machine.has_bf16 else without_bf16(run)
        if machine.box is not None:
            local = self.degrees(stage, train, machine).applied_to(local)
        # Only founders write checkpoints. Their store is often named after the plan.
        saves = stage.index in self._reserved(stage.stages) or (machine.lab and not has_holders(run.layout))
        checkpoint = replace(run.checkpoint, url="store" if saves else "")
        own = replace(run, layout=layout, train=train, local=local, checkpoint=checkpoint)
        estimate = member_memory if machine.lab or saves else home_memory
        return estimate(own, stage, on_gpu=machine.on_gpu)

    def degrees(self, stage: StageSpec, train: TrainConfig, machine: PlannedParticipant) -> Degrees:
        """Return how a machine's devices share a stage."""
        if machine.box is None:
            return Degrees.of(self._run.local)
        return self.passes.boxes.use(stage, machine, train.microbatch_size, train.max_in_flight).degrees

    def _local(self, layout: RunLayout) -> LocalConfig:
        """Founders move between stages, so all get the degrees of the smallest box in the last reserved stage."""
        stage = stages_of(layout.layers)[self._reserved(layout.stages)[-1]]
        founders = [self.participants[number] for number in layout.groups[stage.index]]
        if not any(machine.box for machine in founders):
            return self._config.local
        degrees = self.degrees(stage, layout.applied_to(self._config.train), min(founders, key=lambda one: one.memory))
        return local_with(self._config.local, [[degrees]])

    def _has_main_memory(self, stage: StageSpec, machines: Sequence[PlannedParticipant], layout: RunLayout) -> bool:
        return True  # `fits_memory` counts it, with the checks and the holders

    def has_main_memory(self, stage: StageSpec, train: TrainConfig | None = None) -> npt.NDArray[np.bool_]:
        """Return for each participant whether it has the main memory that a stage needs beside a GPU."""
        if not self._has_main_limits:
            return np.ones(len(self.participants), dtype=np.bool_)
        own = self._config.train
        train = train or replace(own, microbatch_size=1, num_microbatches=own.num_microbatches * own.microbatch_size)
        kinds = [(one.has_bf16, one.lab, one.box and one.hardware) for one in self.participants]
        needed = {}
        for kind, machine in dict(zip(kinds, self.participants, strict=True)).items():
            on_cards = replace(machine, on_gpu=True)
            shards = self.degrees(stage, train, on_cards).cards
            needed[kind] = self.member_memory(stage, train, on_cards).machine.total * shards
        machines = zip(self.participants, kinds, strict=True)
        return np.array([not one.on_gpu or needed[kind] <= one.machine_memory for one, kind in machines])

    def fits_memory(self, layout: RunLayout) -> bool:
        """Whether every participant has the memory that it would check at its start, also beside its GPU."""
        train = layout.applied_to(self._config.train)
        stages = zip(stages_of(layout.layers), layout.groups, strict=True)
        return super().fits_memory(layout) and all(
            self.has_main_memory(stage, train)[list(group)].all() for stage, group in stages
        )

    # How long it takes

    def least_seconds(self, placement: Placement) -> float:
        """Return a bound below any `estimate` of a placement: its slowest stage, and an average over all links."""
        train = self._config.train
        stages = len(placement.layers)
        lab_rate = self.lab.internet.up / max(1, stages - len(self._reserved(stages))) if self.lab else 0.0
        sending_s = 0.0
        for stage, group in zip(stages_of(placement.layers), placement.groups, strict=True):
            uplinks = float(self._up[list(group)].sum()) + lab_rate
            sending_s = max(sending_s, 2 * (len(group) - 1) * self.costs.gradient_bytes(stage) / uplinks)
        tokens = train.num_microbatches * train.microbatch_size * train.seq_len
        seconds = tokens / placement.rate + sending_s / self.costs.round_steps
        return seconds / churn.goodput(seconds * self.costs.round_steps, self._loss_rate(placement.groups))

    def parameters(self, stage: StageSpec) -> float:
        """Return the number of parameters that the replicas of a stage average."""
        return self._trained(stage)

    def lab_link_rate(self, stages: int) -> float:
        """Return the tokens/s that the lab's link carries, if it computes only the reserved stages."""
        assert self.lab is not None
        is_reserved = np.isin(np.arange(stages), self._reserved(stages))
        leaving = is_reserved[:-1] & ~is_reserved[1:]
        entering = ~is_reserved[:-1] & is_reserved[1:]
        forward, backward = self._boundaries(stages)
        sent = forward @ leaving + backward @ entering
        received = forward @ entering + backward @ leaving
        return float(min(self.lab.internet.up / sent, self.lab.internet.down / received))

    def host_averaging_s(self, layers: Sequence[int]) -> float:
        """Return how long the processors of the largest stage work on an average, however fast their links are."""
        return max(map(self._least_averaging_s, stages_of(layers)))

    def rough_seconds(
        self,
        work_s: Floats,
        parameters: float | Floats,
        replicas: Floats,
        uplinks: Floats,
        opened: int,
        host_s: float | Floats = 0.0,
    ) -> Floats:
        """Return a little less than the `estimate` of steps whose slowest stage works this long.

        Args:
            work_s: for each of some placements.
            parameters: of the largest open stage.
            replicas: the contributors of a stage, in each placement.
            uplinks: the sum of their rates.
            opened: the number of open stages.
            host_s: the result of `host_averaging_s`.
        """
        holders = self._config.layout.holders
        round_steps = self.costs.round_steps
        lab_rate = min(self.lab.internet.up, UNLIMITED) / opened if self.lab and holders else 0.0
        adding = uplinks + lab_rate * (replicas <= self._most_without_grid)
        copies = min(1, holders) if self.lab and self._flows else holders
        vectors_s = np.maximum((2 * replicas + copies - 2) / adding, (replicas + holders > 1) * replicas / uplinks)
        if self.lab is not None:
            vectors_s = np.maximum(vectors_s, copies * (opened - 1) / self.lab.internet.down)  # one stage may be small
        seconds = work_s + np.maximum(host_s, vectors_s * parameters * self._config.averaging.bits / 8) / round_steps
        rate = float(min(self._loss_rates[~self._in_lab], default=churn.FAULTS_PER_S))
        with np.errstate(divide="ignore"):  # a placement without speed takes for ever
            return seconds / churn.goodput(seconds * round_steps, rate)

    def estimate(self, layers: Sequence[int], groups: Groups, numbers: Sequence[int], in_flight: int = 0) -> Floats:
        """Return how long a step's tokens take with each of these numbers of microbatches, churn included.

        More microbatches in flight take longer to drain. Where `in_flight` gains nothing, the config's number counts.
        """
        averaging_s = max(average.seconds for average in self._averages(layers, groups)) / self.costs.round_steps
        work_s = np.min([self._work(layers, groups, numbers, one).seconds for one in {0, in_flight}], axis=0)
        seconds = work_s + averaging_s + self._ending_s(layers, groups)
        return np.asarray(seconds / churn.goodput(seconds * self.costs.round_steps, self._loss_rate(groups)))

    def forecast(self, layout: RunLayout, *, record: bool = False) -> PlannedLayout:
        """Return a layout with its mean step. It never has a timeline."""
        round_steps = self.costs.round_steps
        groups = layout.groups
        work = self._work(layout.layers, groups, [layout.num_microbatches], layout.max_in_flight)
        averages = self._averages(layout.layers, groups)
        served = work.served[0]
        totals = ((served * each[0]).tolist() for each in (work.compute_s, work.sent, work.received))
        forecast = StepForecast(
            PipelineTimes(float(work.seconds[0]), *totals),
            tuple(average.seconds / round_steps for average in averages),
            self._ending_s(layout.layers, groups),
        )
        step = replace(self.step(layout), sent_vectors=[sent for average in averages for sent in average.sent_vectors])
        planned = PlannedLayout(
            layout,
            tuple(number for group in groups for number in group),
            step,
            forecast,
            layout.num_microbatches * layout.microbatch_size * self._config.train.seq_len,
            token_factor(self._config, layout.stages, max(map(len, groups))),
            churn.goodput(forecast.seconds * round_steps, self._loss_rate(groups)),
            self._lab_traffic(work, averages),
        )
        return self.with_boxes(planned)

    def _boundary_bytes(self, stages: int) -> Floats:
        """Return the bytes of a token at each boundary, forward and backward, with the shape [2, stages - 1]."""
        codecs = [self._config.codec.at(number) for number in range(stages - 1)]
        return np.array([[boundary_bytes_per_token(one, self.costs.model, way) for one in codecs] for way in Direction])

    def _work(self, layers: Sequence[int], groups: Groups, numbers: Sequence[int], in_flight: int) -> _Work:
        train = self._config.train
        stages = len(layers)
        sizes = np.array([len(group) for group in groups])
        firsts = sizes.cumsum() - sizes
        members = np.concatenate(groups)
        count = np.array(numbers, dtype=np.float64)
        tokens = (train.num_microbatches * train.microbatch_size * train.seq_len / count)[:, None]
        checked = self._config.consensus.check_share

        def of_stages(values: npt.ArrayLike) -> Floats:
            return np.repeat(np.asarray(values, dtype=np.float64), sizes, axis=-1)

        def by_stage(values: Floats) -> Floats:
            return np.add.reduceat(values, firsts, axis=1)

        header = HEADER_BYTES + ROUTE_BYTES * stages
        forward, backward = ((header + tokens * one) * (1 + CHECK_BYTES * checked) for one in self._boundaries(stages))
        none = np.zeros_like(tokens)
        sent = of_stages(np.hstack([forward, none]) + np.hstack([none, backward]))
        received = of_stages(np.hstack([none, forward]) + np.hstack([backward, none]))
        link_s = np.maximum(sent / self._up[members], received / self._down[members])
        compute_s = self._compute_s(layers, groups, numbers, in_flight) * (1 + checked)
        # A flowing round releases the next step while one is under way, but no more.
        flying = np.minimum((in_flight or schedule_of(train).in_flight(stages)) * sizes[0], count * (1 + self._flows))
        if self._flows:  # an inner step repeats the forward passes in flight, of which earlier stages have more
            waiting = np.minimum(1.0, flying / count)[:, None] * np.linspace(1, 0, stages)
            compute_s *= 1 + of_stages(waiting) / (3 + self._config.local.recomputes)
        each_s = np.maximum(compute_s, link_s)
        shares = 1 / each_s / of_stages(by_stage(1 / each_s))
        served = shares * count[:, None]

        in_lab = by_stage(shares * self._in_lab[members])
        leaving = in_lab[:, :-1] * (1 - in_lab[:, 1:])  # the shares of each boundary's activations
        entering = (1 - in_lab[:, :-1]) * in_lab[:, 1:]
        lab_sent = count * (leaving * forward + entering * backward).sum(1) + self._saved_bytes(layers)
        lab_received = count * (entering * forward + leaving * backward).sum(1)

        together = self.costs.round_steps if self._flows else 1.0  # steps from one empty pipeline to the next
        busiest = (np.ceil(served * together - 1e-6) / together * each_s).max(1)
        internet = self.lab.internet if self.lab else HomeConnection()
        lab_s = np.stack([lab_sent / internet.up, lab_received / internet.down], axis=1)
        busiest = np.maximum(busiest, lab_s.max(1))
        way = (shares * (compute_s + link_s + 2 * (self._delays[members] + HANDLING_S))).sum(1)
        if self._flows:
            stepping_s = self._inner_step_s(layers, groups) / count[:, None]
            demands_s = [
                shares * compute_s + stepping_s,
                shares * sent / self._up[members],
                shares * received / self._down[members],
                lab_s / count[:, None],
            ]
            paced = np.maximum(busiest, count * microbatch_interval_s(np.hstack(demands_s), way, flying))
            trip_s = paced * flying / count  # by Little's law
            seconds = paced + DRAIN_TRIPS * trip_s / together
        else:
            paced = np.maximum(busiest, count / flying * way)
            replicas = len(members) / stages
            link_shares = (by_stage(served * link_s) / sizes).max(1) / busiest
            crowded = [crowding(replicas, n / replicas, share) for n, share in zip(numbers, link_shares, strict=True)]
            seconds = paced + way * (1 - 1 / stages + np.array(crowded))
        return _Work(seconds, served, compute_s, sent, received, lab_sent, lab_received)

    def _inner_step_s(self, layers: Sequence[int], groups: Groups) -> Floats:
        """Return how long each replica's device takes for a step of its own."""
        found = []
        for stage, group in zip(stages_of(layers), groups, strict=True):
            members = [self.participants[number] for number in group]
            on_card_s = self._trained(stage) * inner_step_s(self._sections)
            update_s = {flops: self.costs.update_s(stage, flops) for flops in {machine.flops for machine in members}}
            for machine in members:
                beside_s = machine.on_gpu * on_card_s
                if machine.box is not None:
                    beside_s = self.passes.boxes.use(stage, machine, machine.box.cards).step_s
                found.append(update_s[machine.flops] + beside_s)
        return np.array(found)

    def _saved_bytes(self, layers: Sequence[int]) -> float:
        """Return a step's share of a checkpoint. The store is taken to be outside the lab."""
        checkpoint = self._config.checkpoint
        values = 0
        for stage in stages_of(layers):
            values += common_values(self.costs.model, stage, self._config.averaging)
            values += ema_values(self._config.optimizer, self.costs.model, stage)
            if not self._holders(stage.index, len(layers)):  # holders have no moments to write
                values += traits(self._config.optimizer).state_values(self.costs.model, stage)
        return FP32 * values / checkpoint.interval

    def _averages(self, layers: Sequence[int], groups: Groups) -> list[_Average]:
        """Return each stage's average. All stages average at the same time, so they share the lab's link."""
        stages = stages_of(layers)
        traffic = self._traffic_by_sites(stages, groups)
        for stage in stages:
            if stage.index not in traffic:
                traffic[stage.index] = self._traffic_by_members(stage, groups)
        seconds = np.zeros(len(stages))
        sums_share = self.costs.sums_a_round
        for share, has_sums in ((1 - sums_share, False), (sums_share, True)):
            sizes = [part + has_sums * sums for part, sums in map(self.costs.average_bytes, stages)]
            seconds += share * self._average_seconds(stages, groups, traffic, sizes)
        found = []
        for stage in stages:
            own = traffic[stage.index]
            lab_sent, lab_received = (vectors * self.costs.gradient_bytes(stage) for vectors in own.lab)
            found.append(
                _Average(float(seconds[stage.index]), [sent for sent, _ in own.replicas], lab_sent, lab_received)
            )
        return found

    def _average_seconds(
        self, stages: Sequence[StageSpec], groups: Groups, traffic: dict[int, StageTraffic], sizes: Sequence[float]
    ) -> Floats:
        """Return how long each stage averages a vector of its size: its busiest link decides, or the processors."""
        lab_s = 0.0
        if self.lab is not None:
            lab_sent, lab_received = np.dot(sizes, [traffic[stage.index].lab for stage in stages])
            lab_s = max(lab_sent / self.lab.internet.up, lab_received / self.lab.internet.down)
        seconds = np.zeros(len(stages))
        for stage, group, nbytes in zip(stages, map(list, groups), sizes, strict=True):
            if len(group) + self._holders(stage.index, len(stages)) > 1:
                own = traffic[stage.index]
                links_s = nbytes * (np.array(own.replicas) / self._links[group]).max()
                moving_s = AVERAGE_SLACK * max(links_s, lab_s if any(own.lab) else 0.0)
                host_s = self._least_averaging_s(stage, max(2, len(group)))
                seconds[stage.index] = max(moving_s, host_s) + 2 * self._delays[group].max()
        return seconds

    def _lab_share(self, groups: Groups) -> tuple[float, float] | None:
        """Return the part of the lab's uplink and downlink that each stage with homes has; None without a lab."""
        if self.lab is None:
            return None
        sharing = max(1, sum(not self._in_lab[list(group)].all() for group in groups))
        return min(self.lab.internet.up, UNLIMITED) / sharing, min(self.lab.internet.down, UNLIMITED) / sharing

    def _is_on_grid(self, stage: int, groups: Groups) -> bool:
        members = sum(map(len, groups)) + sum(self._holders(other, len(groups)) for other in range(len(groups)))
        return members > StepSetup.max_links and len(groups[stage]) > self._most_without_grid

    def _traffic_by_sites(self, stages: Sequence[StageSpec], groups: Groups) -> dict[int, StageTraffic]:
        """Return the traffic of the stages in which the lab gets each sum once."""
        if not self._flows:
            return {}
        lab_share = self._lab_share(groups)
        opened = {}
        for stage, group in zip(stages, groups, strict=True):
            homes = [number for number in group if not self._in_lab[number]]
            if homes and not self._is_on_grid(stage.index, groups):
                opened[stage] = OpenStage(
                    nbytes=self.costs.average_bytes(stage)[0],
                    parameters=self._trained(stage),
                    homes=tuple(map(tuple, self._links[homes].tolist())),
                    lab_parts=len(group) - len(homes),
                    holders=self._holders(stage.index, len(stages)),
                    lab_link=lab_share,
                )
        host_s = max(map(self._least_averaging_s, opened), default=0.0)
        found = {}
        for stage, traffic in zip(opened, round_traffic(tuple(opened.values()), host_s), strict=True):
            of_homes = iter(traffic.replicas)
            replicas = [(1.0, 1.0) if self._in_lab[number] else next(of_homes) for number in groups[stage.index]]
            found[stage.index] = replace(traffic, replicas=tuple(replicas))
        return found

    def _traffic_by_members(self, stage: StageSpec, groups: Groups) -> StageTraffic:
        """Return the same for a stage in which every member gets its own copy of each sum, and holders add nothing."""
        group = list(groups[stage.index])
        own = self._in_lab[group]
        holders = self._holders(stage.index, len(groups))
        lab_share = self._lab_share(groups)
        rates = self._links[group].min(1)
        leaves_lab = lab_share is not None and not own.all()
        if lab_share is not None and leaves_lab:
            rates = np.where(own, np.minimum(rates, min(lab_share) / max(1, own.sum() + holders)), rates)
        sent = average_traffic(
            tuple(rates.tolist()), holders, 0.0, is_large=self._is_on_grid(stage.index, groups)
        ).replicas
        lab_sent = float(np.dot(own, sent))
        lab = (lab_sent, lab_sent + holders) if leaves_lab else (0.0, 0.0)
        return StageTraffic(tuple((vectors, vectors) for vectors in sent), lab)

    def _least_averaging_s(self, stage: StageSpec, replicas: int = 2) -> float:
        if not self._flows or self._config.averaging.bits == 32:
            return super()._least_averaging_s(stage, replicas)
        return flowing_average_s(self._config.averaging.bits) * self._trained(stage)

    def _holders(self, stage: int, stages: int) -> int:
        return 0 if stage in self._reserved(stages) else self._config.layout.holders

    def _ending_s(self, layers: Sequence[int], groups: Groups) -> float:
        """Return a step's share of orders, votes and updates. A flowing round's inner steps are a part of its work."""
        round_steps = self.costs.round_steps
        delays = self._delays[np.concatenate(groups)].tolist()
        leader = list(groups[self._reserved(len(groups))[-1]])
        uplink = self.lab.internet.up if self.lab else float(self._up[leader].mean())
        decision_s = leader_bytes(len(delays), DECISION_BYTES + MEMBER_BYTES * len(delays)) / uplink
        if not self._flows:
            return agreement_s(delays, round_steps) + decision_s / round_steps + self._update_s(layers, groups)
        outer_step_s = FLOWING_ROUND_S * max(map(self._trained, stages_of(layers)))
        return (agreement_s(delays) + decision_s + outer_step_s) / round_steps

    def _loss_rate(self, groups: Groups) -> float:
        """Return the mean `loss_rate` in the open stages."""
        reserved = self._reserved(len(groups))
        members = [number for stage, group in enumerate(groups) if stage not in reserved for number in group]
        return float(self._loss_rates[members].mean()) if members else 0.0

    def _lab_traffic(self, work: _Work, averages: Sequence[_Average]) -> LabTraffic | None:
        if self.lab is None:
            return None
        return LabTraffic(
            self.lab.internet,
            sent=float(work.lab_sent[0]),
            received=float(work.lab_received[0]),
            averaged=sum(average.lab_sent for average in averages) / self.costs.round_steps,
            averaged_in=sum(average.lab_received for average in averages) / self.costs.round_steps,
        )
