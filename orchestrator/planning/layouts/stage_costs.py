"""What the stages of a run cost their participants: compute, memory and traffic, from the run config."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from itertools import islice
from statistics import fmean

from actors.shards.memory_fit import stage_memory, without_bf16
from actors.steps.averaging.formats import rounded_bytes
from actors.steps.pipeline.schedules import schedule_of
from orchestrator.config.rounds import undisturbed_rounds
from orchestrator.config.run_config import RunConfig
from orchestrator.config.sized_model import sized_model
from orchestrator.planning.layouts.card_work import CardWork, card_work, is_counted
from orchestrator.planning.layouts.placement import StageCost
from orchestrator.planning.machines.participant import PlannedParticipant
from sharding.codecs.formats import (
    Direction,
    Format,
    boundary_bytes_per_token,
    message_format,
)
from sharding.codecs.gradient_layout import gradient_layout
from sharding.codecs.learning_steps import collecting_share
from sharding.plan.flops import backward_cost, forward_flops, muon_flops
from sharding.plan.keeping import Keeping, TokenBytes, planned_keeping, room_on_card
from sharding.plan.memory import FP32, Microbatches
from sharding.plan.optimizer_traits import traits
from sharding.plan.partition import (
    StageSpec,
    is_within,
    layer_kinds,
    partition,
    share,
    trained_parameters,
)
from sharding.plan.split_times import launch_s
from sharding.sections import Sections
from sharding.train_config import TrainConfig

# The number of rounds that are looked at, and the steps of the run that they are taken from.
SAMPLED = 100
ENDLESS = 10**9

MAX_SHORT_ROUNDS = 100_000
SUM_BYTES = 4
"""The bytes of one of the sums from which `transform` learns, when replicas average."""
ROUNDING_S = 25e-9
"""The time to encode a value of a rounded average and to decode two, measured on a CPU core."""
CODEC_FLOPS = 150.0
"""Encoding or decoding a value as int8 takes as long as this many FLOPs of a matrix product, measured on a CPU core."""
TRANSFORM_PRODUCTS = 10
"""Each side of a boundary with `transform` multiplies a token by about this many K x K matrices."""

# `transform` for pretrained weights: the same for a value, and the D x D matrices that a calibration adds.
ALL_CHANNELS_FLOPS = 2000.0
CALIBRATED_PRODUCTS = 3

UPDATE_FLOPS = 200.0
"""Exporting the gradient of a parameter and updating it takes as long as this many FLOPs of a matrix product."""
MUON_COST = 3.0
"""An exact FLOP of Muon takes about as long as this many of training. A CPU computes in float64; a GPU computes seven
products of int8, which its data sheet has at two to four times the speed of bf16. Inner steps in bf16 are not exact."""
SLOWEST_CARD = 2e12
"""FLOP/s in training."""
LEARNING_SHARE = 0.25
"""`transform` learns in float64, at this share of the speed at which a CPU trains."""
LEARNING_FLOPS_PER_S = 70e9
"""A CPU learns at most at this speed: that of four cores."""
CARD_LEARNING_SHARE = 0.01
"""A card learns by itself. In float64, a GeForce card has this share of the speed at which it trains."""
HOST_LEARNING_S = 2.8 / 0.64e12
"""For each FLOP of that, the host still works this long. It was measured at a width of 1,536."""
UNPACKING = {"int8": 1.1, "int6": 1.2, "published": 1.2, "nf4": 3083 / 2413}
"""Passes through quantised weights take this much longer. That of NF4 is torchtune's LoRA over its QLoRA."""


def mean_round_steps(config: RunConfig) -> float:
    """Return the steps of a round after the start. Checkpoints and validations can make it less than the interval."""
    if not config.averaging.has_local_steps:
        return 1.0
    grown = replace(config, averaging=replace(config.averaging, growth=0), train=replace(config.train, steps=ENDLESS))
    prepares = config.codec_steps.prepares
    rounds = (one for one in undisturbed_rounds(grown) if not prepares(one.start))
    return fmean(map(len, islice(rounds, SAMPLED)))


def extra_rounds(config: RunConfig, steps: float) -> float:
    """Return how many more rounds a run of this many steps has because its first ones are short."""
    averaging = config.averaging
    if not (averaging.has_local_steps and averaging.growth):
        return 0.0
    start = replace(config, train=replace(config.train, steps=round(min(steps, averaging.interval / averaging.growth))))
    short = list(islice(undisturbed_rounds(start), MAX_SHORT_ROUNDS))
    return max(0.0, len(short) - sum(map(len, short)) / mean_round_steps(config))


@dataclasses.dataclass(frozen=True)
class _Boundary:
    """The messages between two stages, in each direction."""

    formats: dict[Direction, Format]
    token_bytes: dict[Direction, float]


class StageCosts:
    """The costs of a run's stages, whatever their number and their layers are."""

    def __init__(self, config: RunConfig) -> None:
        self.model = sized_model(config)
        self._train = config.train
        self._codec = config.codec
        self.seq_len = config.train.seq_len
        self.is_counted = is_counted(self.model)
        """Whether the passes of known cards are priced by `card_work`."""
        self._recomputes = config.local.recomputes
        self._largest_share = config.layout.max_model_share
        self.sections = Sections(**Sections.taken_from(config, model=self.model))
        self._checks = config.consensus.check_share > 0
        """The run's settings, with the model's sizes."""
        self._averaging = config.averaging
        self.round_steps = mean_round_steps(config)
        """Steps from one average to the next."""
        self.sums_a_round = min(1.0, self.round_steps * collecting_share(config.averaging, config.train.steps))
        """The share of the rounds in which a codec learns."""
        # Even the smallest microbatches are in flight together, or a placement would fill cards that no layout fits.
        sequences = config.train.num_microbatches * config.train.microbatch_size
        self._least_train = replace(config.train, microbatch_size=1, num_microbatches=sequences)
        self._known: dict[tuple[int, ...], StageCost] = {}
        # A search asks for the same few kinds of stages thousands of times.
        self._known_without_memory: dict[tuple[int, ...], StageCost] = {}
        self._memories: dict[tuple[object, ...], float] = {}
        self._gradients: dict[tuple[int, ...], tuple[float, float]] = {}
        self._updates: dict[tuple[float, ...], float] = {}
        self._parameters: dict[tuple[int, ...], int] = {}
        self._known_on_gpu: dict[tuple[int, ...], StageCost] = {}
        self._card_works: dict[tuple[object, ...], CardWork] = {}
        self._known_token_bytes: dict[int, TokenBytes] = {}
        self._boundary = cache(self._boundary_of)

    def of(self, stage: StageSpec) -> StageCost:
        """Return the cost of a stage, with the least memory that any microbatches take.

        One that is too large a part of the model has infinite memory.
        """
        if (kind := self.kind(stage)) not in self._known:
            cost = self.on_gpu(stage)
            memory = cost.memory or self.memory(stage, self._least_train, 1, on_gpu=False)
            self._known[kind] = replace(cost, memory=memory)
        return self._known[kind]

    def on_gpu(self, stage: StageSpec) -> StageCost:
        """Return what `of` does, but without the memory that a CPU would need."""
        if (kind := self.kind(stage)) not in self._known_on_gpu:
            gpu_memory = self.memory(stage, self._least_train, 1, on_gpu=True)
            self._known_on_gpu[kind] = replace(self.without_memory(stage), gpu_memory=gpu_memory)
        return self._known_on_gpu[kind]

    def parameters(self, stage: StageSpec) -> int:
        """Return the trained parameters of a stage."""
        kind = (*self.kind(stage)[1:], stage.assigned)
        if kind not in self._parameters:
            self._parameters[kind] = trained_parameters(self.model, stage)
        return self._parameters[kind]

    def microbatch_s(
        self, stage: StageSpec, machine: PlannedParticipant, sequences: int = 0, in_flight: int = 0
    ) -> float:
        """Return how long a machine takes for a microbatch, forward and backward.

        Args:
            stage: that it serves.
            machine: a known card is priced by its kernels, and any other device by its `flops`.
            sequences: of the microbatch; 0 for those of the config.
            in_flight: the run's `train.max_in_flight`; 0 for that of the config.
        """
        cost = self.without_memory(stage)
        sequences = sequences or self._train.microbatch_size
        if machine.card is None or not self.is_counted:
            return sequences * self.seq_len * cost.flops / machine.flops + cost.microbatch_s
        work = self.card_work(stage, self.keeping(stage, machine.memory, sequences, in_flight), sequences)
        return max(work.seconds(machine.card), cost.microbatch_s)  # the host starts kernels while the card computes

    def keeping(self, stage: StageSpec, card_bytes: float, sequences: int, in_flight: int = 0) -> Keeping:
        """Return what each microbatch keeps on a card of this size. The arguments are those of `microbatch_s`."""
        local = self.sections.local
        if local.activation_checkpointing != "auto":
            return planned_keeping(self.model, stage, local, Microbatches(sequences, self.seq_len, 1), 0)
        if card_bytes == math.inf:
            return Keeping(len(stage.layers), offloads=False)
        flying = in_flight or schedule_of(self._train).in_flight(stage.stages)
        flying = min(flying, self._least_train.num_microbatches // sequences)
        # A stage holds a microbatch while that travels to the last stage and back.
        held = max(1, math.ceil(flying * (stage.stages - stage.index) / stage.stages))
        sizes = self._token_bytes(stage)
        # The estimate is for one sequence. Each further one needs the activations of the block that is recomputed.
        least = self.on_gpu(stage).gpu_memory + (sequences - 1) * self.seq_len * sizes.block
        room = room_on_card(card_bytes, least)
        return sizes.keeping(sequences * self.seq_len, room if stage.head else room / held)

    def _token_bytes(self, stage: StageSpec) -> TokenBytes:
        layers = len(stage.layers)
        if layers not in self._known_token_bytes:
            work = Microbatches(1, self.seq_len, 1)
            self._known_token_bytes[layers] = TokenBytes.of(self.model, stage, self.sections.local, work)
        return self._known_token_bytes[layers]

    def card_work(self, stage: StageSpec, keeping: Keeping, sequences: int) -> CardWork:
        """Return what a microbatch asks of a card, if the model `is_counted`."""
        boundary = stage.index if self._codec.overrides else 0
        key = (len(stage.layers), stage.embedding, stage.head, boundary, keeping.blocks, keeping.offloads, sequences)
        if key not in self._card_works:
            in_bf16 = self.sections.local.compute_type(self.model.dtype, has_bf16=True) == "bf16"
            self._card_works[key] = card_work(
                self.model,
                stage,
                [boundary.formats[way] for boundary, way in self._boundaries(stage)],
                keeping,
                sequences=sequences,
                seq_len=self.seq_len,
                value_bytes=2 if in_bf16 else FP32,
            )
        return self._card_works[key]

    def kind(self, stage: StageSpec) -> tuple[int, ...]:
        """Return what a stage's cost depends on. The first value, the number of stages, matters only to memory."""
        return (
            stage.stages,
            len(stage.layers),
            stage.embedding,
            stage.head,
            stage.index if self._codec.overrides else 0,
            *layer_kinds(self.model, stage),
        )

    def flops_per_s(self, stage: StageSpec, tokens_per_s: float) -> float:
        """Return the FLOP/s of a device that trains this many tokens per second in a stage, with the run's
        microbatches."""
        cost = self.of(stage)
        tokens = self._train.microbatch_size * self._train.seq_len
        seconds = tokens / tokens_per_s
        return tokens * cost.flops / max(seconds - cost.microbatch_s, seconds / 2)

    def mean_flops_per_s(self, stages: int, tokens_per_s: float) -> float:
        """Return the same for a device that served one of this many stages."""
        cut = partition(self.model, min(stages, self.model.num_layers))
        return fmean(self.flops_per_s(stage, tokens_per_s) for stage in cut)

    def memory(
        self, stage: StageSpec, train: TrainConfig, replicas: int, *, on_gpu: bool, has_bf16: bool = True
    ) -> float:
        """Return the bytes that a participant checks at its start, with these microbatches and replicas."""
        key = (*self.kind(stage), stage.index, train, replicas, on_gpu, has_bf16)
        if key not in self._memories:
            self._memories[key] = self._memory(stage, train, replicas, on_gpu=on_gpu, has_bf16=has_bf16)
        return self._memories[key]

    def _memory(self, stage: StageSpec, train: TrainConfig, replicas: int, *, on_gpu: bool, has_bf16: bool) -> float:
        run = self.sections if has_bf16 else replace(self.sections, local=without_bf16(self.sections))
        layout = dataclasses.replace(run.layout, stages=stage.stages, replicas=replicas)
        run = dataclasses.replace(run, train=train, layout=layout)
        needed = stage_memory(run, stage, on_gpu=on_gpu, checks=self._checks)
        return float((needed.gpu if on_gpu else needed.machine).total * run.local.world_size)

    def gradient_bytes(self, stage: StageSpec) -> float:
        """Return the size of what the replicas of a stage average in a round."""
        part, sums = self.average_bytes(stage)
        return part + sums * self.sums_a_round

    def average_bytes(self, stage: StageSpec) -> tuple[float, float]:
        """Return the size of a replica's part, and that of the codec's sums, which only some rounds have."""
        kind = self.kind(stage)[1:]
        if kind not in self._gradients:
            layout = gradient_layout(self.model, stage, self._codec)
            self._gradients[kind] = (float(rounded_bytes(layout, self._averaging.bits)), float(SUM_BYTES * layout.sums))
        return self._gradients[kind]

    def rounding_s(self, stage: StageSpec) -> float:
        """Return how long a replica rounds an average, which it does while the chunks travel."""
        return ROUNDING_S * self.parameters(stage) * (self._averaging.bits < 32)

    def update_s(self, stage: StageSpec, flops_per_s: float) -> float:
        """Return how long a device of this speed updates its stage, with a step's share of its codecs' learning."""
        if (key := (*self.kind(stage), flops_per_s)) not in self._updates:
            self._updates[key] = self._update_s(stage, flops_per_s)
        return self._updates[key]

    def _update_s(self, stage: StageSpec, flops_per_s: float) -> float:
        formats = (boundary.formats[way] for boundary, _ in self._boundaries(stage) for way in Direction)
        learning = sum(format_.learning_flops(self.model.vocab_size) for format_ in formats)
        is_card = flops_per_s >= SLOWEST_CARD
        if is_card:
            learning_s = learning * (HOST_LEARNING_S + 1 / (CARD_LEARNING_SHARE * flops_per_s))
        else:
            learning_s = learning / min(LEARNING_SHARE * flops_per_s, LEARNING_FLOPS_PER_S)
        flops = UPDATE_FLOPS * trained_parameters(self.model, stage)
        inner = traits(self.sections.optimizer)
        if inner.orthogonalizes or inner.is_custom:  # nobody has timed a custom one, so it counts as the slowest
            in_bf16 = self.sections.local.compute_type(self.model.dtype, has_bf16=True) == "bf16"
            flops += (1.0 if is_card and in_bf16 and self._averaging.has_local_steps else MUON_COST) * muon_flops(
                self.model, stage
            )
        return flops / flops_per_s + learning_s * self.sums_a_round / self.round_steps

    def _boundary_of(self, number: int) -> _Boundary:
        codec = self._codec.at(number)
        return _Boundary(
            {way: message_format(codec, self.model, way) for way in Direction},
            {way: boundary_bytes_per_token(codec, self.model, way) for way in Direction},
        )

    def _boundaries(self, stage: StageSpec) -> Iterator[tuple[_Boundary, Direction]]:
        """Yield each boundary of a stage, and the direction in which the stage sends there."""
        if not stage.embedding:
            yield self._boundary(stage.index - 1), Direction.BACKWARD
        if not stage.head:
            yield self._boundary(stage.index), Direction.FORWARD

    def _channels(self, stage: StageSpec) -> list[int]:
        """Return the channels that are sent, for each boundary of a stage that has `transform`."""
        formats = (boundary.formats[way] for boundary, way in self._boundaries(stage))
        return [one.basis_channels for one in formats if one.basis_channels]

    def without_memory(self, stage: StageSpec) -> StageCost:
        """Return what `of` does, but with no memory where that is finite. Estimating it takes most of the time."""
        kind = self.kind(stage)[1:]
        if kind not in self._known_without_memory:
            self._known_without_memory[kind] = self._cost_without_memory(stage)
        return self._known_without_memory[kind]

    def _cost_without_memory(self, stage: StageSpec) -> StageCost:
        boundaries = list(self._boundaries(stage))
        sent = sum(boundary.token_bytes[way] for boundary, way in boundaries)
        both = sum(boundary.token_bytes[way] for boundary, _ in boundaries for way in Direction)
        allowed = (stage.embedding and stage.head) or is_within(share(self.model, stage), self._largest_share)
        return StageCost(
            flops=self._flops(stage),
            memory=0.0 if allowed else math.inf,
            gpu_memory=0.0,
            sent=float(sent),
            received=float(both - sent),
            microbatch_s=launch_s(self.model, stage, self.sections.local.unsplit()),
            averaged=self.parameters(stage),
        )

    def _flops(self, stage: StageSpec) -> float:
        length = self._train.seq_len
        passes = 1 + backward_cost(self.model, stage, length) + self._recomputes
        passes *= UNPACKING.get(self.model.frozen, 1.0)
        coded = 2 * ((not stage.embedding) + (not stage.head)) * self.model.boundary_width  # values, there and back
        products = sum(TRANSFORM_PRODUCTS * 2.0 * kept**2 for kept in self._channels(stage))
        for boundary, way in self._boundaries(stage):
            format_ = boundary.formats[way]
            width = format_.row_channels
            products += 2 * width * (ALL_CHANNELS_FLOPS + format_.needs_calibration * CALIBRATED_PRODUCTS * width)
        return passes * forward_flops(self.model, stage, length) / length + coded * CODEC_FLOPS + products
