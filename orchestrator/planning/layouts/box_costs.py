"""What a stage costs a box: the degrees that suit it best, and the time that its cards spend on their bus."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, lru_cache, partial
from typing import NamedTuple

from actors.shards.memory_fit import stage_memory, without_bf16
from actors.steps.pipeline.schedules import schedule_of
from orchestrator.planning.layouts.host_time import ROWS_S, inner_step_s
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.machines.box import Box
from orchestrator.planning.machines.participant import Card, PlannedParticipant
from sharding.codecs.gradient_layout import codec_sums
from sharding.local_config import LocalConfig
from sharding.plan.keeping import Keeping, room_on_card
from sharding.plan.memory import MemoryEstimate, Microbatches, nvlink_bytes
from sharding.plan.partition import StageSpec
from sharding.plan.rank_traffic import activation_traffic
from sharding.plan.split_times import expert_weight_bytes, handicap, launch_s, row_speedup, split_times
from sharding.plan.splits import Degrees
from sharding.sections import Sections
from sharding.train_config import TrainConfig

ANY_ROOM = 1e18
_MEMORY_MARGIN = 0.01
"""What CUDA reports differs between drivers, and a box whose cards just lack room for their sums is much slower."""
_FAST_BUS = 100e9
"""A bus with this many bytes a second is taken to be NVLink."""


@dataclass(frozen=True)
class BoxUse:
    """How a box computes a stage."""

    degrees: Degrees
    microbatch_s: float
    """The time for a microbatch, with `bus_s`."""
    bus_s: float
    """The part of it in which the cards only wait for each other."""
    step_s: float
    """What each update takes besides its FLOPs: the bus, and the copies for an offload."""
    step_bus_s: float = 0.0
    """The part of that on the bus."""
    card_bytes: float = 0.0
    """What each card checks at its start."""
    fits: bool = False


class _Load(NamedTuple):
    """The microbatches of a stage."""

    sequences: int
    """The sequences of each."""
    flying: int
    """How many are in the pipeline at once."""
    held: int
    """How many of these wait in this stage, while they travel to the last stage and back."""

    def is_at_least(self, other: _Load) -> bool:
        """Whether it needs at least the memory of another load."""
        return self.sequences >= other.sequences and self.sequences * self.flying >= other.sequences * other.flying


@dataclass
class _Known:
    """What has been worked out for one kind of stage on one kind of box, whatever its place in a pipeline is."""

    hoped: dict[int, list[BoxUse]] = field(default_factory=dict)
    """The bounds of all degrees, by the sequences of a microbatch."""
    card_bytes: dict[tuple[Degrees, int, int], float] = field(default_factory=dict)
    """What a card needs, by the sequences and the microbatches in flight; infinity if the box has no room."""
    too_large: defaultdict[Degrees, list[_Load]] = field(default_factory=lambda: defaultdict(list))
    """The loads for which it had none. Larger ones need no estimate."""
    shorter: _Known | None = None
    """The same for a block less, if that is known. What is too large there is too large here."""
    priced: dict[tuple[Degrees, int, int, float], BoxUse] = field(default_factory=dict)
    """By the sequences, the microbatches that it holds, and what a card needs."""
    best: dict[tuple[_Load, int], BoxUse] = field(default_factory=dict)
    """By the load and the sequences of a step."""


class BoxCosts:
    """Chooses the degrees of boxes, for the stages and the microbatches of one run."""

    def __init__(self, costs: StageCosts) -> None:
        self._costs = costs
        self._run = costs.sections
        self._sequences = self._run.train.num_microbatches * self._run.train.microbatch_size
        self._schedule = schedule_of(self._run.train)
        self._local = cache(self._local_with)
        self._train = cache(self._train_with)
        # Degrees are chosen before the replicas are known, so they have room for the gradient that replicas average.
        self._layout = cache(partial(replace, self._run.layout, max_replicas=max(2, self._run.layout.max_replicas)))

    @cached_property
    def _known(self) -> defaultdict[tuple[object, ...], _Known]:
        """A plan compares hundreds of configs that differ only in their batch, depth or interval. They share this."""
        run = self._run
        averaging = replace(run.averaging, interval=min(2, run.averaging.interval))
        train = replace(run.train, steps=1, num_microbatches=1, microbatch_size=1, max_in_flight=0)
        model = replace(run.model, num_layers=1) if self._costs.is_counted else run.model
        layout = replace(run.layout, stages=1, replicas=1, layers_per_stage=[], max_model_share=1.0)
        return _known_for(repr(replace(run, model=model, layout=layout, averaging=averaging, train=train)))

    def use(self, stage: StageSpec, machine: PlannedParticipant, sequences: int, in_flight: int = 0) -> BoxUse:
        """Return the fastest way that fits, or else one that does not. See `StageCosts.microbatch_s`."""
        flying = min(in_flight or self._schedule.in_flight(stage.stages), max(1, self._sequences // sequences))
        held = 1 if stage.head else max(1, math.ceil(flying * (stage.stages - stage.index) / stage.stages))
        load = _Load(sequences, flying, held)
        _, blocks, *kind = self._costs.kind(stage)
        others = (*kind, machine.hardware, machine.is_lab)
        known = self._known[blocks, others]
        key = (load, self._sequences)
        if key not in known.best:
            known.shorter = self._known.get((blocks - 1, others))
            known.best[key] = self._best(stage, machine, load, known)
        return known.best[key]

    def main_bytes(
        self, stage: StageSpec, machine: PlannedParticipant, sequences: int, in_flight: int, replicas: int
    ) -> float:
        """Return the main memory that all shards need with the degrees of `use`."""
        degrees = self.use(stage, machine, sequences, in_flight).degrees
        run = self._run_with(stage, machine, degrees, sequences, in_flight, replicas)
        return _memory(run, stage, machine).machine.total * degrees.cards

    def _best(self, stage: StageSpec, machine: PlannedParticipant, load: _Load, known: _Known) -> BoxUse:
        sequences = load.sequences
        microbatches = self._sequences / sequences

        def cost_s(use: BoxUse) -> float:
            return (microbatches * use.microbatch_s + use.step_s) * handicap(use.degrees)

        # Estimating memory takes long, so the ways are tried in the order of a bound, and only while that may win.
        if sequences not in known.hoped:
            choices = _choices(machine.box, self._run.model, sequences, self._run.train.rows_together)
            known.hoped[sequences] = sorted(
                (self._hoped(stage, machine, way, sequences) for way in choices), key=cost_s
            )
        hoped = known.hoped[sequences]
        best = None
        for hope in hoped:
            if best is not None and cost_s(best) <= cost_s(hope):
                break
            if use := self._fitting(stage, machine, hope.degrees, load, known):
                best = use if best is None else min(best, use, key=cost_s)
        return best or next(iter(hoped), None) or self._hoped(stage, machine, Degrees(), sequences)

    def _hoped(self, stage: StageSpec, machine: PlannedParticipant, degrees: Degrees, sequences: int) -> BoxUse:
        """Return a lower bound of the times: nothing is recomputed, and the bus has only the activations."""
        assert machine.box is not None
        local = self._local(degrees, machine.has_bf16)
        work = Microbatches(sequences, self._costs.seq_len, 1)
        bus_s = activation_traffic(self._run.model, stage, local, work, 2, 0).nbytes / machine.box.bus
        kernels_s = self._kernels_s(stage, machine, degrees, sequences, Keeping(len(stage.layers), offloads=False))
        return BoxUse(degrees, kernels_s + bus_s, bus_s, 0.0)

    def _fitting(
        self, stage: StageSpec, machine: PlannedParticipant, degrees: Degrees, load: _Load, known: _Known
    ) -> BoxUse | None:
        """Return the times with these degrees; None if they do not fit."""
        # With recomputation, the microbatches in flight wait in the main memory, and a card needs the same for any.
        ignores_flying = self._run.local.activation_checkpointing and machine.machine_memory == math.inf
        least = _Load(load.sequences, 1, 1) if ignores_flying else load
        sized = (degrees, least.sequences, least.flying)
        if sized not in known.card_bytes:
            too_large = known.too_large[degrees]
            if any(least.is_at_least(other) for other in too_large):
                return None
            is_hopeless = known.shorter and any(least.is_at_least(other) for other in known.shorter.too_large[degrees])
            known.card_bytes[sized] = math.inf if is_hopeless else self._card_bytes(stage, machine, degrees, least)
            if known.card_bytes[sized] == math.inf:
                too_large.append(least)
        on_card = known.card_bytes[sized]
        if on_card == math.inf:
            return None
        key = (degrees, load.sequences, load.held, on_card)
        if key not in known.priced:
            known.priced[key] = self._priced(stage, machine, degrees, load, on_card)
        return known.priced[key]

    def _card_bytes(self, stage: StageSpec, machine: PlannedParticipant, degrees: Degrees, load: _Load) -> float:
        """Return what each card needs; infinity if a card or the main memory is too small."""
        assert machine.box is not None
        needed = _memory(self._run_with(stage, machine, degrees, load.sequences, load.flying), stage, machine)
        on_card = needed.gpu.total + (_FAST_BUS <= machine.box.bus < math.inf) * nvlink_bytes(degrees.cards)
        fits = on_card <= _usable_bytes(machine) and needed.machine.total * degrees.cards <= machine.machine_memory
        return on_card if fits else math.inf

    def _kernels_s(
        self, stage: StageSpec, machine: PlannedParticipant, degrees: Degrees, sequences: int, keeping: Keeping
    ) -> float:
        """Return how long the busiest card computes a microbatch."""
        assert machine.box is not None
        costs = self._costs
        cost = costs.without_memory(stage)
        local = self._local(degrees, machine.has_bf16)
        own = -(-sequences // local.row_ranks)
        share = row_speedup(costs.model, stage, local, costs.seq_len) / machine.box.cards
        if (card := machine.card) is None or not costs.is_counted:
            seconds = own * costs.seq_len * cost.flops / (share * machine.flops) + launch_s(costs.model, stage, local)
            if card is not None:
                seconds += expert_weight_bytes(costs.model, stage, local) * machine.box.cards / card.bytes_per_s
            return seconds
        rates = Card(share * card.flops, share * card.fp32_flops, share * card.bytes_per_s)
        return max(costs.card_work(stage, keeping, own).seconds(rates), cost.microbatch_s)

    def _run_with(
        self,
        stage: StageSpec,
        machine: PlannedParticipant,
        degrees: Degrees,
        sequences: int,
        in_flight: int,
        replicas: int = 1,
    ) -> Sections:
        return replace(
            self._run,
            train=self._train(sequences, in_flight),
            local=self._local(degrees, machine.has_bf16),
            layout=self._layout(stages=stage.stages, replicas=replicas),
        )

    def _train_with(self, sequences: int, in_flight: int) -> TrainConfig:
        train = self._run.train
        return replace(
            train,
            microbatch_size=sequences,
            num_microbatches=max(1, self._sequences // sequences),
            max_in_flight=in_flight or train.max_in_flight,
        )

    def _local_with(self, degrees: Degrees, has_bf16: bool) -> LocalConfig:
        return degrees.applied_to(self._run.local if has_bf16 else without_bf16(self._run))

    def _priced(
        self, stage: StageSpec, machine: PlannedParticipant, degrees: Degrees, load: _Load, on_card: float
    ) -> BoxUse:
        """Return the times of a box whose cards need at least `on_card` bytes each."""
        assert machine.box is not None
        local = self._local(degrees, machine.has_bf16)
        run = replace(self._run, local=local)
        room = room_on_card(_usable_bytes(machine), on_card)
        work = Microbatches(load.sequences, run.train.seq_len, load.held)
        kernels_s = partial(self._kernels_s, stage, machine, degrees, load.sequences)
        times = split_times(
            run,
            stage,
            work,
            room,
            machine.box.bus,
            kernels_s,
            exports_gradient=True,
            codec_values=codec_sums(run.model, stage, run.codec),
        )
        step_s = times.step_bus_s + self._costs.parameters(stage) / local.world_size * inner_step_s(run)
        host_s = ROWS_S * local.rank_tokens(load.sequences, run.train.seq_len) * self._costs.without_memory(stage).sent
        microbatch_s = times.kernels_s + times.bus_s + host_s
        return BoxUse(degrees, microbatch_s, times.bus_s, step_s, times.step_bus_s, on_card, fits=True)


_choices = lru_cache(maxsize=256)(Box.choices)


@lru_cache(maxsize=32)
def _known_for(settings: str) -> defaultdict[tuple[object, ...], _Known]:
    """Return the store of all configs with these settings."""
    return defaultdict(_Known)


def _usable_bytes(machine: PlannedParticipant) -> float:
    """Return the memory of one card of a box."""
    assert machine.box is not None
    return min((1 - _MEMORY_MARGIN) * machine.memory / machine.box.cards, ANY_ROOM)


def _memory(run: Sections, stage: StageSpec, machine: PlannedParticipant) -> MemoryEstimate:
    """Return what a job checks at its start. Every lab writes checkpoints."""
    return stage_memory(run, stage, on_gpu=True, checkpoints=machine.is_lab)
