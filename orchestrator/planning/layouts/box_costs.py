"""What a stage costs a box: the degrees that suit it best, and the time that its cards spend on their bus."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache

from actors.shards.memory_fit import stage_memory, without_bf16
from actors.steps.pipeline.schedules import schedule_of
from orchestrator.planning.layouts.card_work import BUS_BYTES_PER_S
from orchestrator.planning.layouts.host_time import ROWS_S, inner_step_s
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.machines.box import Degrees
from orchestrator.planning.machines.participant import Card, PlannedParticipant
from orchestrator.planning.steps.planned_step import allreduce_share
from sharding.codecs.gradient_layout import codec_sums
from sharding.config import ModelConfig
from sharding.plan.gradient_sums import gradient_sums
from sharding.plan.keeping import Keeping, planned_keeping, room_on_card
from sharding.plan.memory import MemoryEstimate, Microbatches
from sharding.plan.partition import StageSpec
from sharding.plan.presets import matrix_parameters
from sharding.plan.rank_traffic import Traffic, rank_traffic
from sharding.sections import Sections

CALL_S = 40e-6
"""An all-reduce of eight bytes between eight RTX 4090 (github.com/NVIDIA/nccl/issues/1530)."""
BACKWARD_SHARE = 2 / 3
"""Gradients travel beside this part of a microbatch's kernels. ZeRO 3 also gathers weights beside the rest."""
WORTH_ANOTHER_WAY = 1.02
"""Offload, further tensor parallel ranks and ZeRO 3 must make a box this much faster."""
ANY_ROOM = 1e18
_MEMORY_MARGIN = 0.01
"""What CUDA reports differs between drivers, and a box whose cards just lack room for their sums is much slower."""
_FAST_BUS = 100e9
_PEER_BYTES = 450 << 20
"""With NVLink, NCCL takes this much of a card for each other rank at its first all-to-all: 3.3 GB among eight H100
(github.com/NVIDIA/nccl/issues/1685). Over PCIe it has far fewer channels, and is assumed to take nothing further."""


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


class BoxCosts:
    """Chooses the degrees of boxes, for the stages and the microbatches of one run."""

    def __init__(self, costs: StageCosts) -> None:
        self._costs = costs
        self._run = costs.sections
        self._sequences = self._run.train.num_microbatches * self._run.train.microbatch_size
        self._known: dict[tuple[object, ...], BoxUse] = {}

    @cached_property
    def _priced_ways(self) -> dict[tuple[object, ...], BoxUse | None]:
        """A plan compares dozens of configs that differ only in their batch, layout or interval. They share these."""
        run = self._run
        averaging = replace(run.averaging, interval=min(2, run.averaging.interval))
        train = replace(run.train, steps=1, num_microbatches=1, microbatch_size=1, max_in_flight=0)
        return _ways_of(repr(replace(run, averaging=averaging, train=train)))

    def use(self, stage: StageSpec, machine: PlannedParticipant, sequences: int, in_flight: int = 0) -> BoxUse:
        """Return the fastest way that fits, or else one that does not. See `StageCosts.microbatch_s`."""
        key = (*self._costs.kind(stage), stage.index, machine.hardware, sequences, in_flight)
        if key not in self._known:
            self._known[key] = self._best(stage, machine, sequences, in_flight)
        return self._known[key]

    def main_bytes(
        self, stage: StageSpec, machine: PlannedParticipant, sequences: int, in_flight: int, replicas: int
    ) -> float:
        """Return the main memory that all shards need with the degrees of `use`."""
        degrees = self.use(stage, machine, sequences, in_flight).degrees
        run = self._run_with(stage, machine, degrees, sequences, in_flight)
        run = replace(run, layout=replace(run.layout, replicas=replicas))
        return _memory(run, stage, machine).machine.total * degrees.cards

    def _best(self, stage: StageSpec, machine: PlannedParticipant, sequences: int, in_flight: int) -> BoxUse:
        assert machine.box is not None
        microbatches = self._sequences / sequences
        choices = machine.box.choices(self._run.model, sequences, self._run.train.rows_together)

        def cost_s(use: BoxUse) -> float:
            degrees = use.degrees
            complications = (degrees.offload != "none") + (degrees.tensor_parallel > 1) + (degrees.zero_stage == 3)
            return (microbatches * use.microbatch_s + use.step_s) * WORTH_ANOTHER_WAY**complications

        # Estimating memory takes long, so the ways are tried in the order of a bound, and only while that may win.
        hoped = sorted((self._hoped(stage, machine, degrees, sequences) for degrees in choices), key=cost_s)
        best = None
        for hope in hoped:
            if best is not None and cost_s(best) <= cost_s(hope):
                break
            if use := self._fitting(stage, machine, hope.degrees, sequences, in_flight):
                best = use if best is None else min(best, use, key=cost_s)
        return best or next(iter(hoped), None) or self._hoped(stage, machine, Degrees(), sequences)

    def _hoped(self, stage: StageSpec, machine: PlannedParticipant, degrees: Degrees, sequences: int) -> BoxUse:
        """Return a lower bound of the times: nothing is recomputed, and the bus has only the blocks' all-reduces."""
        assert machine.box is not None
        model = self._run.model
        ranks = degrees.tensor_parallel
        tokens = -(-sequences // degrees.data_parallel) * self._costs.seq_len
        bus_s = 4 * len(stage.layers) * allreduce_share(ranks) * tokens * model.hidden_size * 2 / machine.box.bus
        kernels_s = self._kernels_s(stage, machine, degrees, sequences, Keeping(len(stage.layers), offloads=False))
        return BoxUse(degrees, kernels_s + bus_s, bus_s, 0.0)

    def _fitting(
        self, stage: StageSpec, machine: PlannedParticipant, degrees: Degrees, sequences: int, in_flight: int
    ) -> BoxUse | None:
        """Return the times with these degrees; None if they do not fit."""
        assert machine.box is not None
        flying = in_flight or schedule_of(self._run.train).in_flight(stage.stages)
        flying = min(flying, max(1, self._sequences // sequences))
        key = (*self._costs.kind(stage), stage.index, machine.hardware, machine.is_lab, degrees, sequences, flying)
        if key not in self._priced_ways:
            run = self._run_with(stage, machine, degrees, sequences, flying)
            needed = _memory(run, stage, machine)
            card_bytes = min((1 - _MEMORY_MARGIN) * machine.memory / machine.box.cards, ANY_ROOM)
            on_card = needed.gpu.total + (_FAST_BUS <= machine.box.bus < math.inf) * (degrees.cards - 1) * _PEER_BYTES
            use = None
            if on_card <= card_bytes and needed.machine.total * degrees.cards <= machine.machine_memory:
                use = self._priced(stage, machine, run, room_on_card(card_bytes, on_card))
                use = replace(use, card_bytes=on_card, fits=True)
            self._priced_ways[key] = use
        return self._priced_ways[key]

    def _kernels_s(
        self, stage: StageSpec, machine: PlannedParticipant, degrees: Degrees, sequences: int, keeping: Keeping
    ) -> float:
        """Return how long the busiest card computes a microbatch."""
        assert machine.box is not None
        costs = self._costs
        cost = costs.without_memory(stage)
        own = -(-sequences // degrees.data_parallel)
        share = degrees.tensor_parallel / machine.box.cards / _imbalance(costs.model, degrees.tensor_parallel)
        if (card := machine.card) is None or not costs.is_counted:
            return own * costs.seq_len * cost.flops / (share * machine.flops) + cost.microbatch_s
        rates = Card(share * card.flops, share * card.fp32_flops, share * card.bytes_per_s)
        return max(costs.card_work(stage, keeping, own).seconds(rates), cost.microbatch_s)

    def _run_with(
        self, stage: StageSpec, machine: PlannedParticipant, degrees: Degrees, sequences: int, in_flight: int
    ) -> Sections:
        run = self._run
        train = replace(
            run.train,
            microbatch_size=sequences,
            num_microbatches=max(1, self._sequences // sequences),
            max_in_flight=in_flight or run.train.max_in_flight,
        )
        local = degrees.applied_to(run.local if machine.has_bf16 else without_bf16(run))
        return replace(run, train=train, local=local, layout=replace(run.layout, stages=stage.stages, replicas=1))

    def _priced(self, stage: StageSpec, machine: PlannedParticipant, run: Sections, room: float) -> BoxUse:
        """Return the times of a box whose cards have this `room_on_card`."""
        assert machine.box is not None
        bus = machine.box.bus
        model = run.model
        local = run.local
        train = run.train
        # A stage holds a microbatch while that travels to the last stage and back.
        held = max(1, math.ceil(train.max_in_flight * (stage.stages - stage.index) / stage.stages))
        work = Microbatches(train.microbatch_size, train.seq_len, held)
        codec_values = codec_sums(model, stage, run.codec)
        sums = gradient_sums(model, stage, local, room, codec_values=codec_values)
        keeping = planned_keeping(model, stage, local, work, room - sums.nbytes)
        recomputed = len(stage.layers) - keeping.blocks
        traffic = rank_traffic(
            model, stage, run.optimizer, local, work, room, codec_values=codec_values, recomputed_blocks=recomputed
        )

        def seconds(calls: Traffic) -> float:
            return calls.calls * CALL_S + calls.nbytes / bus if bus < math.inf else 0.0

        kernels_s = self._kernels_s(stage, machine, Degrees.of(local), train.microbatch_size, keeping)
        rank_parameters = self._costs.parameters(stage) / local.world_size
        beside_s = seconds(traffic.data_microbatch)
        if local.zero_stage == 3 and local.offload != "none":  # both passes fetch the rank's weights from the host
            beside_s += 2 * 2 * rank_parameters / BUS_BYTES_PER_S
        hidden_s = kernels_s * (1.0 if local.zero_stage == 3 else BACKWARD_SHARE)
        bus_s = seconds(traffic.tensor_microbatch) + max(0.0, beside_s - hidden_s)
        step_s = seconds(traffic.step) + rank_parameters * inner_step_s(run)
        own_tokens = -(-train.microbatch_size // local.data_parallel) * train.seq_len
        host_s = ROWS_S * own_tokens * self._costs.without_memory(stage).sent
        return BoxUse(Degrees.of(local), kernels_s + bus_s + host_s, bus_s, step_s, seconds(traffic.step))


@lru_cache(maxsize=32)
def _ways_of(settings: str) -> dict[tuple[object, ...], BoxUse | None]:
    """Return the store of all configs with these settings."""
    return {}


def _memory(run: Sections, stage: StageSpec, machine: PlannedParticipant) -> MemoryEstimate:
    """Return what a job checks at its start. Every lab writes checkpoints."""
    return stage_memory(run, stage, on_gpu=True, checkpoints=machine.is_lab)


def _imbalance(model: ModelConfig, ranks: int) -> float:
    """Return the work of the busiest tensor parallel rank over the mean, since a rank gets whole heads."""
    if model.num_heads % ranks == 0:
        return 1.0
    attention = 1 - 3 * model.hidden_size * model.intermediate_size / matrix_parameters(model)
    return 1 + attention * (math.ceil(model.num_heads / ranks) * ranks / model.num_heads - 1)
