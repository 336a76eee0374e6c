"""Layouts of a run for given participants, and how long a step takes with each of them."""

from __future__ import annotations

import dataclasses
import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, cached_property

import numpy as np
import numpy.typing as npt

from actors.steps.pipeline.schedules import schedule_of
from actors.steps.shared.setup import StepSections
from actors.transport.wire.frame import MAX_PAYLOAD
from orchestrator.config.checks import check, run_shape
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.planning.layouts.box_costs import BoxUse
from orchestrator.planning.layouts.host_time import exact_average_s, host_s, round_host_s
from orchestrator.planning.layouts.link_rates import (
    are_independent,
    averaging_connections,
    pipeline_connections,
    within_host,
)
from orchestrator.planning.layouts.pass_times import PassTimes
from orchestrator.planning.layouts.placement import Floats, Groups, Placement, PlacementSearch, StageCost, stages_of
from orchestrator.planning.layouts.room import Room
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.layouts.state_times import StateTimes
from orchestrator.planning.machines.box import Box, local_with
from orchestrator.planning.machines.participant import PlannedParticipant, Site
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.steps.pipeline_simulation import BoundaryBytes, PipelineTimes, StageReplica
from orchestrator.planning.steps.planned_step import (
    PlannedStep,
    StepForecast,
    agreement_s,
    allreduce_s,
    allreduce_share,
    crowding,
)
from orchestrator.planning.worth.reached_loss import token_factor
from sharding.codecs.formats import Direction, boundary_bytes_per_token
from sharding.local_config import LocalConfig
from sharding.plan.partition import StageSpec, is_within, share
from sharding.plan.splits import Degrees
from sharding.train_config import TrainConfig

HANDLING_S = 0.004
"""A message is handled by two processes on its way from shard to shard, in addition to the network's delay."""

# Of a message between stages, besides its tensors; and more for each stage of its route.
HEADER_BYTES = 350
ROUTE_BYTES = 66

# Of a decision, and more for each member (`scripts/bench hostile --only proofs`).
DECISION_BYTES = 1000
MEMBER_BYTES = 400


def estimate_seconds(
    participants: Sequence[PlannedParticipant],
    groups: Groups,
    costs: Sequence[StageCost],
    gradients: Sequence[float],
    tokens: int,
    numbers: Sequence[int],
    in_flight: int,
    round_steps: float = 1.0,
    rounding_s: Sequence[float] = (),
    compute_s: Floats | None = None,
    connections: tuple[Sequence[HomeConnection], Sequence[HomeConnection]] | None = None,
) -> Floats:
    """Return about how long a step takes for each number of microbatches, by a formula instead of a simulation.

    The bottleneck is the busiest replica, or the round trip of microbatches if few are in flight. Added to it are the
    pipeline bubble (one microbatch's latency through the stages), the `crowding` of links, and the averaging.

    Args:
        participants: by number.
        groups: participants of each stage.
        costs: of each stage.
        gradients: bytes that the replicas of each stage average.
        tokens: of the step.
        numbers: the microbatch counts to estimate for.
        in_flight: microbatches that a replica of the first stage keeps in the pipeline.
        round_steps: steps that share one average.
        rounding_s: for each stage, the CPU time to quantise or add up its average; no all-reduce is faster.
        compute_s: of a microbatch, with the shape [numbers, replicas of all stages]. By default it follows `flops`.
        connections: of the replicas of all stages, between stages and in averages. By default they are their own.
    """
    sizes = np.array([len(group) for group in groups])
    firsts = sizes.cumsum() - sizes
    members = [participants[number] for group in groups for number in group]
    lines, averaging_lines = connections or ([one.connection for one in members],) * 2

    def of_stages(value: Callable[[StageCost], float]) -> Floats:
        return np.repeat([value(cost) for cost in costs], sizes)

    speeds = np.array([one.flops for one in members])
    delays = np.array([line.delay_s for line in lines])
    up = np.array([line.up for line in lines])
    down = np.array([line.down for line in lines])
    sent = of_stages(lambda cost: cost.sent)
    received = of_stages(lambda cost: cost.received)
    count = np.array(numbers)[:, None]  # all shapes are [numbers, replicas of all stages]
    size = tokens / count
    device_s = compute_s
    if device_s is None:
        device_s = size * of_stages(lambda cost: cost.flops) / speeds
    if compute_s is None:
        compute_s = device_s + of_stages(lambda cost: cost.microbatch_s)
    link_s = size * np.maximum(sent / up, received / down)
    speeds = 1 / np.maximum(device_s, link_s)  # routes follow what devices and links allow
    served = np.ceil(count * speeds / np.repeat(np.add.reduceat(speeds, firsts, axis=1), sizes, axis=1) - 1e-6)
    busiest = (served * np.maximum(compute_s, link_s)).max(1)
    way = ((compute_s + link_s + 2 * delays) / np.repeat(sizes, sizes)).sum(1)
    waits = served[:, : sizes[0]].max(1) / in_flight * way
    averages = zip(firsts, firsts + sizes, gradients, rounding_s or [0.0] * len(groups), strict=True)
    averaging = max(allreduce_s(averaging_lines[first:end], nbytes, least) for first, end, nbytes, least in averages)
    link_share = (np.add.reduceat(served * link_s, firsts, axis=1) / sizes).max(1) / busiest
    replicas = len(members) / len(groups)
    crowded = [crowding(replicas, number / replicas, busy) for number, busy in zip(numbers, link_share, strict=True)]
    filling = way * (1 - 1 / len(groups) + np.array(crowded))
    seconds: Floats = np.maximum(busiest, waits) + filling + averaging / round_steps
    return seconds + agreement_s(delays.tolist(), round_steps)


@dataclass(frozen=True)
class RunLayout:
    """Stages with their layers and participants, and the microbatches of a step."""

    layers: tuple[int, ...]
    """Blocks of each stage."""
    groups: Groups
    """Numbers of the participants of each stage; those in none are spare."""
    microbatch_size: int
    num_microbatches: int
    max_in_flight: int = 0
    """0: that of the config."""

    def applied_to(self, train: TrainConfig) -> TrainConfig:
        """Return the settings of a step with these microbatches."""
        return dataclasses.replace(
            train,
            microbatch_size=self.microbatch_size,
            num_microbatches=self.num_microbatches,
            max_in_flight=self.max_in_flight or train.max_in_flight,
        )

    @property
    def stages(self) -> int:
        """Number of stages."""
        return len(self.layers)

    @property
    def most_replicas(self) -> int:
        """The size of the largest stage."""
        return max(map(len, self.groups))

    @property
    def replicas(self) -> int:
        """The size of the smallest stage, used as `layout.replicas`. Further participants join after the start."""
        return min(map(len, self.groups))


@dataclass(frozen=True)
class LabTraffic:
    """The bytes of a mean step that pass a lab's connection to the internet."""

    connection: HomeConnection
    sent: float
    """The activations and gradients that leave the lab."""
    received: float
    averaged: float
    """What the lab sends for averages."""
    averaged_in: float = 0.0
    """What it receives for them."""


@dataclass(frozen=True)
class PlannedLayout:
    """A layout, and its simulated step."""

    layout: RunLayout
    members: tuple[int, ...]
    """Number of the participant that is each replica of the step."""
    step: PlannedStep
    forecast: StepForecast
    tokens: int
    """The tokens of one step."""
    token_factor: float = 1.0
    """Its tokens, over those that exact averaging without a codec needs for its loss; see `reached_loss.py`."""
    goodput: float = 1.0
    """The share of its speed that churn leaves an open run; see `churn.py`."""
    lab_traffic: LabTraffic | None = None
    """None unless the run is open and has a lab."""
    boxes: Sequence[BoxUse | None] = ()
    """How each replica uses its cards, if any of them is a box."""
    local: LocalConfig | None = None
    """The config's `local` with their degrees."""
    saving_s: float = 0.0
    """A step's share of the time for which its boxes stand while they save. `forecast` is a step without a save."""

    def cost_s(self, fastest: bool = False) -> float:
        """Return by what layouts are ranked: the time to learn as much as in one exact step, or else that of a step."""
        return self.forecast.seconds * (1.0 if fastest else self.token_factor) / self.goodput

    @property
    def tokens_per_s(self) -> float:
        """Speed of the run while nobody leaves."""
        return self.tokens / self.forecast.seconds


class LayoutForecasts:
    """Simulates layouts of one run.

    Args:
        config: of the run. Its layout and the size of its microbatches are not used.
        participants: all that may take part.
        pipelines: keeps simulations, which configs can share if they differ only in how they average.
    """

    simulates = True
    """Whether `forecast` is a simulation, which takes long, and only samples a large step."""
    fewest_replicas = 1
    """No layout `starts` that has a stage with fewer."""

    def __init__(
        self,
        config: RunConfig,
        participants: Sequence[PlannedParticipant],
        pipelines: dict[RunLayout, PipelineTimes] | None = None,
    ) -> None:
        self._pipelines = {} if pipelines is None else pipelines
        self.costs = StageCosts(config)
        self.participants = participants = [_within_host(machine) for machine in participants]
        self._has_own_lines = are_independent(participants)
        self._has_boxes = any(machine.box for machine in participants)
        self._free_cores = min((machine.free_cores for machine in participants), default=math.inf)
        self._config = config
        self._sections = StepSections(**StepSections.taken_from(config))
        self._trained = self.costs.parameters
        self._rounding_s = cache(self.costs.rounding_s)
        links = (one.site.network if one.site else one.connection for one in participants)
        self._best_link = max((min(link.up, link.down) for link in links), default=math.inf)

    @cached_property
    def passes(self) -> PassTimes:
        """How long the participants take for a microbatch."""
        return PassTimes(self.costs, self.participants)

    def placement_search(self, fits: Callable[[StageSpec], npt.NDArray[np.bool_]] | None = None) -> PlacementSearch:
        """Return a search for placements of the participants. `fits` is passed on to it."""
        costs = self.costs
        cost = costs.on_gpu if all(machine.on_gpu for machine in self.participants) else costs.of
        if all(machine.box for machine in self.participants):  # the choice of their degrees checks their memory
            cost = costs.without_memory
        device_rates = self.passes.rates if self.passes.has_cards else None
        return PlacementSearch(self.participants, costs.model.num_layers, cost, costs.model, fits, device_rates)

    @cached_property
    def search(self) -> PlacementSearch:
        """The search for a closed run. A stage's cost has only the memory of newer cards, so `Room` adds the rest."""
        if all(one.has_bf16 and one.machine_memory == math.inf for one in self.participants):
            return self.placement_search()
        train = self._config.train
        least = dataclasses.replace(
            train, microbatch_size=1, num_microbatches=train.num_microbatches * train.microbatch_size
        )
        return self.placement_search(Room(dataclasses.replace(self._config, train=least), self.participants).fits)

    def box_uses(
        self, layers: Sequence[int], groups: Groups, sequences: int, in_flight: int = 0
    ) -> list[list[BoxUse | None]]:
        """Return how the replicas of each stage use their cards; None for those that are no box."""
        found = []
        for stage, group in zip(stages_of(layers), groups, strict=True):
            machines = (self.participants[number] for number in group)
            use = self.passes.boxes.use
            found.append([use(stage, one, sequences, in_flight) if one.box else None for one in machines])
        return found

    def with_boxes(self, planned: PlannedLayout) -> PlannedLayout:
        """Return a forecast that says how its boxes use their cards."""
        if not self._has_boxes:
            return planned
        layout = planned.layout
        uses = self.box_uses(layout.layers, layout.groups, layout.microbatch_size, layout.max_in_flight)
        boxes = [use for stage in uses for use in stage]
        saving_s = self._saving_s(layout, uses)
        return dataclasses.replace(planned, boxes=boxes, local=self._local(layout), saving_s=saving_s)

    def _saving_s(self, layout: RunLayout, uses: Sequence[Sequence[BoxUse | None]]) -> float:
        """Return `PlannedLayout.saving_s`. A snapshot and a checkpoint of one step share their copy."""
        intervals = [
            one for one in (self._config.train.local_snapshot_interval, self._config.checkpoint.interval) if one
        ]
        saves = sum(1 / interval for interval in intervals) - (len(intervals) == 2) / math.lcm(*intervals)
        stalls = [
            StateTimes.of(self.costs.sections, stage, use.degrees.cards).stall_s
            for stage, replicas in zip(stages_of(layout.layers), uses, strict=True)
            for use in filter(None, replicas)
        ]
        return min(saves, 1 / self.costs.round_steps) * max(stalls, default=0.0)

    def _local(self, layout: RunLayout) -> LocalConfig:
        """Return the `local` of the participants that start the run. Those who join it later bring their own."""
        local = self._config.local
        if not self._has_boxes:
            return local
        uses = self.box_uses(layout.layers, layout.groups, layout.microbatch_size, layout.max_in_flight)
        started = (stage[: layout.replicas] for stage in uses)
        return local_with(local, [[use.degrees if use else Degrees.of(local) for use in stage] for stage in started])

    def _boundary_sizes(self, stages: int, tokens: int, header: float = 0.0) -> list[BoundaryBytes]:
        model = self.costs.model
        return [
            BoundaryBytes(*(header + tokens * boundary_bytes_per_token(codec, model, way) for way in Direction))
            for codec in map(self._config.codec.at, range(stages - 1))
        ]

    def _connections(self, groups: Groups) -> tuple[list[HomeConnection], list[HomeConnection]]:
        """Return those of the replicas of all stages: between stages, and in averages."""
        stages = [[self.participants[number] for number in group] for group in groups]
        if self._has_own_lines:
            own = [machine.connection for replicas in stages for machine in replicas]
            return own, own
        return pipeline_connections(stages, self._boundary_sizes(len(groups), 1)), averaging_connections(stages)

    def _compute_s(self, layers: Sequence[int], groups: Groups, numbers: Sequence[int], in_flight: int) -> Floats:
        """Return the seconds of a microbatch, with the shape [numbers of microbatches, replicas of all stages]."""
        train = self._config.train
        sizes = [max(1, train.num_microbatches * train.microbatch_size // number) for number in numbers]
        by_stage = [
            np.array([self.passes.microbatch_s(stage, size, in_flight) for size in sizes])[:, list(group)]
            for stage, group in zip(stages_of(layers), groups, strict=True)
        ]
        return np.hstack(by_stage)

    def step(self, layout: RunLayout) -> PlannedStep:
        """Return the step of a layout."""
        config = self._config
        costs = self.costs
        tokens = layout.microbatch_size * self._config.train.seq_len
        boundaries = self._boundary_sizes(layout.stages, tokens, HEADER_BYTES + ROUTE_BYTES * layout.stages)
        lines, averaging_lines = self._connections(layout.groups)
        replicas = list[StageReplica]()
        for stage, group in zip(stages_of(layout.layers), layout.groups, strict=True):
            seconds = self.passes.microbatch_s(stage, layout.microbatch_size, layout.max_in_flight)
            for number in group:
                replicas.append(StageReplica(stage.index, float(seconds[number]), _handled(lines[len(replicas)])))
        return PlannedStep(
            replicas,
            layout.num_microbatches,
            boundaries,
            [costs.gradient_bytes(stage) for stage in stages_of(layout.layers)],
            schedule_of(layout.applied_to(config.train)),
            self._update_s(layout.layers, layout.groups, layout.microbatch_size, layout.max_in_flight),
            DECISION_BYTES + MEMBER_BYTES * len(replicas),
            costs.round_steps,
            list(map(self._least_averaging_s, stages_of(layout.layers), map(len, layout.groups), strict=False)),
            averaging_connections=() if self._has_own_lines else list(map(_handled, averaging_lines)),
        )

    def _update_s(self, layers: Sequence[int], groups: Groups, sequences: int = 0, in_flight: int = 0) -> float:
        """Return the seconds of the slowest participant's optimizer step, including CPU work and copies to the GPU."""
        costs = self.costs
        run = self._sections
        longest = 0.0
        for stage, group in zip(stages_of(layers), groups, strict=True):
            machines = [self.participants[number] for number in group]
            members = [machine for machine in machines if machine.box is None]
            count = self._trained(stage)
            for box in {machine.hardware: machine for machine in machines if machine.box}.values():
                use = self.passes.boxes.use(stage, box, sequences or run.train.microbatch_size, in_flight)
                # Each rank copies its own part of an average.
                averaging_s = count * round_host_s(run, len(group), on_gpu=True) / costs.round_steps
                longest = max(longest, costs.update_s(stage, box.flops) + use.step_s + averaging_s / use.degrees.cards)
            for on_gpu in {one.on_gpu for one in members}:
                update_s = costs.update_s(stage, min(one.flops for one in members if one.on_gpu == on_gpu))
                longest = max(longest, update_s + count * host_s(run, len(group), costs.round_steps, on_gpu=on_gpu))
        return longest

    def _least_averaging_s(self, stage: StageSpec, replicas: int = 2) -> float:
        """Return how long a replica's processor works on an average."""
        return self._rounding_s(stage) or exact_average_s(replicas, self._free_cores) * self._trained(stage)

    def fits_message(self, microbatch_size: int) -> bool:
        """Whether the activation of a microbatch is small enough for a message."""
        return microbatch_size * self._config.train.seq_len * self.bytes_per_token <= MAX_PAYLOAD

    @cached_property
    def bytes_per_token(self) -> float:
        """What a token takes at a boundary, in the direction that has more."""
        return max(boundary_bytes_per_token(self._config.codec, self.costs.model, way) for way in Direction)

    def fits_memory(self, layout: RunLayout) -> bool:
        """Whether every participant has the memory that it would check at its start."""
        train = layout.applied_to(self._config.train)
        for stage, group in zip(stages_of(layout.layers), layout.groups, strict=True):
            machines = [self.participants[number] for number in group]
            members = [one for one in machines if one.memory < math.inf and one.box is None]
            for on_gpu, has_bf16 in {(one.on_gpu, one.has_bf16) for one in members}:
                least = min(one.memory for one in members if (one.on_gpu, one.has_bf16) == (on_gpu, has_bf16))
                if least < self.costs.memory(stage, train, layout.replicas, on_gpu=on_gpu, has_bf16=has_bf16):
                    return False
            for box in (machine for machine in machines if machine.box):
                if not self.passes.boxes.use(stage, box, layout.microbatch_size, layout.max_in_flight).fits:
                    return False
            if not self._has_main_memory(stage, machines, layout):
                return False
        return True

    def _has_main_memory(self, stage: StageSpec, machines: Sequence[PlannedParticipant], layout: RunLayout) -> bool:
        limited = {one.hardware: one for one in machines if one.on_gpu and one.machine_memory < math.inf}
        return all(self.main_bytes(stage, machine, layout) <= machine.machine_memory for machine in limited.values())

    def main_bytes(self, stage: StageSpec, machine: PlannedParticipant, layout: RunLayout) -> float:
        """Return the main memory that a machine with cards needs for a stage, as its job checks it."""
        if machine.box is None:
            machine = dataclasses.replace(machine, box=Box(1, math.inf).keeping(Degrees.of(self._config.local)))
        replicas = layout.replicas
        return self.passes.boxes.main_bytes(stage, machine, layout.microbatch_size, layout.max_in_flight, replicas)

    def respects_sites(self, layers: Sequence[int], groups: Groups) -> bool:
        """Whether the machines of each site together stay within `layout.max_model_share`."""
        layout = self._config.layout
        if self._has_own_lines or len(layers) == 1 or not layout.group_sites:
            return True
        held: defaultdict[Site, float] = defaultdict(float)
        for stage, group in zip(stages_of(layers), groups, strict=True):
            for site in filter(None, {self.participants[number].site for number in group}):
                held[site] += share(self.costs.model, stage)
        return is_within(max(held.values(), default=0.0), layout.max_model_share)

    def deeper(self, layout: RunLayout) -> RunLayout | None:
        """Return a layout with twice as many microbatches in flight, if the config leaves that open and it may help."""
        train = self._config.train
        usual = schedule_of(train).in_flight(layout.stages)
        deeper = dataclasses.replace(layout, max_in_flight=2 * usual)
        is_bound = not train.max_in_flight and layout.num_microbatches > usual * len(layout.groups[0])
        return deeper if is_bound and self.fits_memory(deeper) else None

    def starts(self, layout: RunLayout) -> bool:
        """Whether `train` accepts the config with this layout, and has room for those who join it."""
        if layout.replicas < self.fewest_replicas:
            return False
        return self.respects_sites(layout.layers, layout.groups) and self._starts_with(layout, layout.replicas)

    def _starts_with(self, layout: RunLayout, replicas: int) -> bool:
        config = self._config
        places = dataclasses.replace(
            config.layout, stages=layout.stages, replicas=replicas, layers_per_stage=list(layout.layers)
        )
        run = dataclasses.replace(
            config, layout=places, train=layout.applied_to(config.train), local=self._local(layout)
        )
        try:
            check(run)
        except ConfigError:
            return False
        standing_by = sum(places.spares + places.holders_of(stage) for stage in range(layout.stages))
        return run_shape(run).can_begin(sum(map(len, layout.groups)) + standing_by)

    def least_seconds(self, placement: Placement) -> float:
        """Return a bound below any `estimate` of a placement: its slowest stage, and an average over the best links."""
        train = self._config.train
        stages = zip(stages_of(placement.layers), placement.groups, strict=True)
        sent = max(allreduce_share(len(group)) * self.costs.gradient_bytes(stage) for stage, group in stages)
        tokens = train.num_microbatches * train.microbatch_size * train.seq_len
        return tokens / placement.rate + sent / self._best_link / self.costs.round_steps

    def estimate(self, layers: Sequence[int], groups: Groups, numbers: Sequence[int], in_flight: int = 0) -> Floats:
        """Return about how long a step takes with each of these numbers of microbatches; see `max_in_flight`."""
        train = self._config.train
        stages = stages_of(layers)
        if self._has_boxes:  # their degrees depend on the size of the microbatches
            sizes = [max(1, train.num_microbatches * train.microbatch_size // number) for number in numbers]
            # The smallest comes first, since what does not fit with it need not be tried with the others.
            by_size = {size: self._update_s(layers, groups, size, in_flight) for size in sorted(sizes)}
            update_s = np.array([by_size[size] for size in sizes])
        else:
            update_s = np.array(self._update_s(layers, groups))
        seconds: Floats = update_s + estimate_seconds(
            self.participants,
            groups,
            [self.costs.without_memory(stage) for stage in stages],
            [self.costs.gradient_bytes(stage) for stage in stages],
            train.num_microbatches * train.microbatch_size * train.seq_len,
            numbers,
            in_flight or schedule_of(train).in_flight(len(stages)),
            self.costs.round_steps,
            list(map(self._least_averaging_s, stages, map(len, groups), strict=False)),
            self._compute_s(layers, groups, numbers, in_flight) if self.passes.has_cards else None,
            self._connections(groups),
        )
        return seconds

    def forecast(self, layout: RunLayout, *, record: bool = False) -> PlannedLayout:
        """Simulate a step. With `record`, keep its timeline."""
        step = self.step(layout)
        members = tuple(number for group in layout.groups for number in group)
        tokens = layout.num_microbatches * layout.microbatch_size * self._config.train.seq_len
        factor = token_factor(self._config, layout.stages, max(map(len, layout.groups)))
        forecast = step.forecast(record=record, pipeline=None if record else self._pipelines.get(layout))
        self._pipelines[layout] = forecast.pipeline
        return self.with_boxes(PlannedLayout(layout, members, step, forecast, tokens, factor))


def _within_host(machine: PlannedParticipant) -> PlannedParticipant:
    connection = within_host(machine.connection, machine)
    return machine if connection is machine.connection else dataclasses.replace(machine, connection=connection)


def _handled(connection: HomeConnection) -> HomeConnection:
    return dataclasses.replace(connection, delay_s=connection.delay_s + HANDLING_S)
