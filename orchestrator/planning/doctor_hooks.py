"""Predicts the speed that `tessera doctor --device` measures."""

from __future__ import annotations

from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.machines.known_cards import GEFORCE_SHARE, card_of, gpu_named
from orchestrator.planning.machines.participant import PlannedParticipant
from sharding.accelerators import accelerator
from sharding.engine.engine import StageEngine


def planned_seconds(config: RunConfig, engine: StageEngine, peak_flops: float) -> float:
    """Return the time that a plan expects for one microbatch of an engine's stage."""
    return StageCosts(config).microbatch_s(engine.spec.stage, _as_planned(engine, peak_flops), in_flight=1)


def _as_planned(engine: StageEngine, peak_flops: float) -> PlannedParticipant:
    """Return an engine's card as the plan sees it: by its data sheet if that is known, and else by its peak."""
    device = engine.computes_on
    gpu = gpu_named(device.name)
    card = None if gpu is None else card_of(gpu, bf16=device.compute_type == "bf16")
    memory = accelerator(engine.device).properties().memory_bytes
    return PlannedParticipant(device.name, GEFORCE_SHARE * peak_flops, memory, on_gpu=True, card=card)
