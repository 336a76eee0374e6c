"""How many tokens per second one chat gets from a trained model, and what speculative decoding adds.

A token passes all stages in turn, and returns to the first. A stage takes as long as reading its weights, or as
starting its operations if that is longer. These are estimates from data sheets: no card has been timed.

A stage is taken to reach 70 % of its memory's bandwidth, which is 20 GB/s for a machine without a named GPU, and each
hop adds its delay. Of a mixture, only the experts that a token uses count. Stages of transformers' modules also copy a
cache of 2,048 tokens, or its window.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from actors.inference.serving.draft_models import DraftModel, known_draft_model
from actors.inference.serving.drafts import LEAST_GAIN, MODEL_ACCEPTANCE, Acceptance
from actors.interface.spec import ParticipantSections
from actors.shards.memory_fit import member_memory
from orchestrator.config.run_config import RunConfig
from orchestrator.config.sized_model import sized_model
from orchestrator.planning.layouts.forecasts import HANDLING_S, RunLayout
from orchestrator.planning.layouts.placement import stages_of
from orchestrator.planning.machines.participant import PlannedParticipant
from sharding.config import ModelConfig
from sharding.plan.flops import forward_flops
from sharding.plan.frozen_sizes import held_bytes, unpacking_bytes
from sharding.plan.partition import StageSpec, whole_stage
from sharding.plan.rank_share import chosen_experts

# Assumed for a device whose memory's bandwidth is not known.
USUAL_GPU_BYTES_PER_S = 500e9
USUAL_CPU_BYTES_PER_S = 20e9

BANDWIDTH_SHARE = 0.7
"""The share of that bandwidth which decoding is assumed to reach."""

# Of one layer for one token, counted on the mock GPU: in the built-in decoder, and in transformers' Gemma.
OWN_OPERATIONS = 54
GENERIC_OPERATIONS = 100

OPERATION_S = 10e-6
"""Assumed for the start of one operation."""


CHAT_TOKENS = 2048
"""The length that is assumed for a chat, where the size of its cache counts."""


@dataclass(frozen=True)
class Drafts:
    """What a draft model does for a chat."""

    model: DraftModel
    fits: bool
    """Whether the machine of stage 0 has memory for it."""
    gain: float
    """The speed with it over that without, at `MODEL_ACCEPTANCE`."""

    @property
    def is_used(self) -> bool:
        """Whether it fits and pays."""
        return self.fits and self.gain >= LEAST_GAIN


def chat_tokens_per_s(config: RunConfig, participants: Sequence[PlannedParticipant], layout: RunLayout) -> float:
    """Return the speed of one chat whose route takes the fastest replica of each stage, with any drafts."""
    drafts = planned_drafts(config, participants, layout)
    return (drafts.gain if drafts and drafts.is_used else 1.0) / _trip_s(
        config, _route(config, participants, layout), 1
    )


def planned_drafts(config: RunConfig, participants: Sequence[PlannedParticipant], layout: RunLayout) -> Drafts | None:
    """Return what the draft model of `serve.draft_model` does; None if there is none whose sizes are known."""
    model = sized_model(config)
    if (small := known_draft_model(config.serve, model)) is None:
        return None
    route = _route(config, participants, layout)
    stage, first = route[0]
    serve = replace(config.serve, only=True, while_training=False)
    run = ParticipantSections(**ParticipantSections.taken_from(config, model=model, serve=serve))
    held = member_memory(run, stage, on_gpu=first.on_gpu)
    size = _value_bytes(config, first)
    fits = (held.gpu if first.on_gpu else held.machine).total + small.memory(size) <= first.memory
    plain_s = _trip_s(config, route, 1)
    most = config.serve.max_drafts
    row_s = (_trip_s(config, route, 1 + most) - plain_s) / most
    draft_s = pass_s(small.sizes, whole_stage(small.sizes), first, size, 1)
    gain, _ = Acceptance(MODEL_ACCEPTANCE).best(most, (row_s + draft_s) / plain_s)
    return Drafts(small, fits and config.local.world_size == 1, gain)


Route = list[tuple[StageSpec, PlannedParticipant]]


def _route(config: RunConfig, participants: Sequence[PlannedParticipant], layout: RunLayout) -> Route:
    route = []
    for stage, group in zip(stages_of(layout.layers), layout.groups, strict=True):
        replicas = [participants[number] for number in group]
        seconds = [_stage_s(config, stage, one) + _hop_s(config, stage, one, 1) for one in replicas]
        route.append((stage, replicas[seconds.index(min(seconds))]))
    return route


def _trip_s(config: RunConfig, route: Route, rows: int) -> float:
    hops_s = sum(_hop_s(config, *one, rows) for one in route) if len(route) > 1 else 0.0
    return hops_s + sum(_stage_s(config, *one, rows) for one in route)


def computing_tokens_per_s(config: RunConfig, machines: Sequence[PlannedParticipant]) -> float:
    """Return the speed of one chat without the network, if all machines hold equal parts of the model."""
    whole = whole_stage(config.model)
    kinds = {(one.on_gpu, one.has_bf16, one.memory_bytes_per_s): one for one in machines}
    seconds = {kind: _stage_s(config, whole, one) for kind, one in kinds.items()}
    return 1 / fmean(seconds[one.on_gpu, one.has_bf16, one.memory_bytes_per_s] for one in machines)


def _stage_s(config: RunConfig, stage: StageSpec, machine: PlannedParticipant, rows: int = 1) -> float:
    return pass_s(sized_model(config), stage, machine, _value_bytes(config, machine), rows)


def pass_s(model: ModelConfig, stage: StageSpec, machine: PlannedParticipant, size: int, rows: int) -> float:
    """Return the time for this many tokens of one chat, with values of `size` bytes."""
    flops = forward_flops(model, stage, 1)
    head = stage.head * model.vocab_size * model.hidden_size
    experts, chosen, in_expert = _experts(model, stage)
    used = experts * (1 - (1 - chosen / experts) ** rows) if experts else 0.0
    others = flops / 2 - head - chosen * sum(in_expert)
    moved = others * _moved_bytes(model, size, machine, of_experts=False) + _cache_bytes(model, stage, size)
    moved += used * sum(in_expert) * _moved_bytes(model, size, machine, of_experts=True)
    moved += head * (size if model.frozen == "model" or size == 2 else 2 + 2 * size)
    usual = USUAL_GPU_BYTES_PER_S if machine.on_gpu else USUAL_CPU_BYTES_PER_S
    reading_s = moved / (BANDWIDTH_SHARE * (machine.memory_bytes_per_s or usual))
    operations = len(stage.layers) * (GENERIC_OPERATIONS if model.generic else OWN_OPERATIONS) + used * len(in_expert)
    starting_s = operations * OPERATION_S
    further_s = (rows - 1) * flops / machine.flops
    return (max(reading_s, starting_s) if machine.on_gpu else reading_s + starting_s) + further_s


def _experts(model: ModelConfig, stage: StageSpec) -> tuple[int, int, list[int]]:
    """Return the experts of a layer, how many a token uses, and the sizes of one's matrices in all of these layers."""
    if model.generic is None:
        return 0, 0, []
    matrices = [one for layer in stage.layers for one in model.generic.kind(layer).matrices if one.experts]
    chosen = chosen_experts(model)
    return max((one.experts for one in matrices), default=0), chosen, [one.size // one.experts for one in matrices]


def _cache_bytes(model: ModelConfig, stage: StageSpec, size: int) -> float:
    """Return what transformers' modules move of a cache: they copy it or its window, and then read the copy."""
    if model.generic is None:
        return 0.0
    config = model.generic.config.get("text_config") or model.generic.config
    window = min(config.get("sliding_window") or CHAT_TOKENS, CHAT_TOKENS)
    tokens = (window if "sliding" in model.generic.kind(one).label else CHAT_TOKENS for one in stage.layers)
    return (
        3 * size / 4 * sum(count * one.cache for count, one in zip(tokens, model.measured(stage.layers), strict=True))
    )


def _moved_bytes(model: ModelConfig, size: int, machine: PlannedParticipant, *, of_experts: bool) -> float:
    """Return the bytes that a token moves for one weight. One that has to be widened is written and read again."""
    held = held_bytes(model, of_experts=of_experts) or size
    if held == size or (model.frozen == "nf4" and machine.on_gpu):
        return held
    return held + 2 * unpacking_bytes(model) + 2 * size


def _hop_s(config: RunConfig, stage: StageSpec, sender: PlannedParticipant, rows: int) -> float:
    sent = 0 if stage.head else rows * config.model.boundary_width * _value_bytes(config, sender)
    return sender.connection.delay_s + HANDLING_S + sent / sender.connection.up


def _value_bytes(config: RunConfig, machine: PlannedParticipant) -> int:
    in_bf16 = config.local.compute_type(config.model.dtype, has_bf16=machine.on_gpu and machine.has_bf16) == "bf16"
    return 2 if in_bf16 else 4
