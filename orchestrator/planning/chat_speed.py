"""How many tokens a second one chat gets from a trained model, without drafts.

A token passes all stages in turn, and returns to the first. A stage takes as long as reading its weights, or as
starting its operations if that is longer. These are estimates from data sheets: no card has been timed.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.forecasts import HANDLING_S, RunLayout
from orchestrator.planning.layouts.placement import stages_of
from orchestrator.planning.layouts.stage_costs import sized_model
from orchestrator.planning.machines.participant import PlannedParticipant
from sharding.plan.flops import forward_flops
from sharding.plan.frozen_sizes import BYTES_PER_PARAMETER
from sharding.plan.partition import StageSpec, whole_stage

# Assumed for a device whose memory's bandwidth is not known.
USUAL_GPU_BYTES_PER_S = 500e9
USUAL_CPU_BYTES_PER_S = 20e9

BANDWIDTH_SHARE = 0.7
"""The share of that bandwidth which decoding is assumed to reach."""

# Of one layer for one token, counted on the pretended GPU: in the own decoder, and in transformers' Gemma.
OWN_OPERATIONS = 54
GENERIC_OPERATIONS = 100

OPERATION_S = 10e-6
"""Assumed for the start of one operation."""


def chat_tokens_per_s(config: RunConfig, participants: Sequence[PlannedParticipant], layout: RunLayout) -> float:
    """Return the speed of one chat whose route takes the fastest replica of each stage."""
    has_hops = layout.stages > 1
    seconds = 0.0
    for stage, group in zip(stages_of(layout.layers), layout.groups, strict=True):
        replicas = (participants[number] for number in group)
        seconds += min(_stage_s(config, stage, one) + has_hops * _hop_s(config, stage, one) for one in replicas)
    return 1 / seconds


def computing_tokens_per_s(config: RunConfig, machines: Sequence[PlannedParticipant]) -> float:
    """Return the speed of one chat without the network, if all machines hold equal parts of the model."""
    whole = whole_stage(config.model)
    kinds = {(one.on_gpu, one.has_bf16, one.memory_bytes_per_s): one for one in machines}
    seconds = {kind: _stage_s(config, whole, one) for kind, one in kinds.items()}
    return 1 / fmean(seconds[one.on_gpu, one.has_bf16, one.memory_bytes_per_s] for one in machines)


def _stage_s(config: RunConfig, stage: StageSpec, machine: PlannedParticipant) -> float:
    model = sized_model(config)
    size = _value_bytes(config, machine)
    head = stage.head * model.vocab_size * model.hidden_size
    blocks = forward_flops(model, stage, 1) / 2 - head  # of a mixture, only the experts that a token uses
    of_head = "model" if model.frozen == "model" else "bf16"
    moved = blocks * _moved_bytes(model.frozen, size, machine) + head * _moved_bytes(of_head, size, machine)
    usual = USUAL_GPU_BYTES_PER_S if machine.on_gpu else USUAL_CPU_BYTES_PER_S
    reading_s = moved / (BANDWIDTH_SHARE * (machine.memory_bytes_per_s or usual))
    starting_s = len(stage.layers) * (GENERIC_OPERATIONS if model.generic else OWN_OPERATIONS) * OPERATION_S
    return max(reading_s, starting_s) if machine.on_gpu else reading_s + starting_s


def _moved_bytes(frozen: str, size: int, machine: PlannedParticipant) -> float:
    """Return the bytes that a token moves for one weight. One that has to be widened is written and read again."""
    held = BYTES_PER_PARAMETER.get(frozen, size)
    is_read_once = held == size or (frozen == "nf4" and machine.on_gpu)
    return held if is_read_once else held + 2 * size


def _hop_s(config: RunConfig, stage: StageSpec, sender: PlannedParticipant) -> float:
    sent = 0 if stage.head else config.model.boundary_width * _value_bytes(config, sender)
    return sender.connection.delay_s + HANDLING_S + sent / sender.connection.up


def _value_bytes(config: RunConfig, machine: PlannedParticipant) -> int:
    in_bf16 = config.local.compute_type(config.model.dtype, has_bf16=machine.on_gpu and machine.has_bf16) == "bf16"
    return 2 if in_bf16 else 4
