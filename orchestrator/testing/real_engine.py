"""Builds the real `StageEngine` for a simulated participant, so that a run in virtual time really trains."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from actors.interface.role import role_of, spares_disks
from actors.interface.spec import ParticipantSpec
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.sections import Sections


def real_engine(spec: ParticipantSpec, seed: int) -> StageEngine:
    """Return the engine that a `ShardActor` would build for its only device. The seed of the world is not needed."""
    local = spec.local
    # `auto` would depend on the machine and on a measurement, so a seed would not repeat the run.
    local = replace(
        local,
        device="cpu" if local.device == "auto" else local.device,
        dtype="fp32" if local.dtype == "auto" else local.dtype,
        offload_dir=local.offload_dir or str(Path(spec.folder) / "offload"),
    )
    settings = EngineSpec(
        **Sections.taken_from(spec, local=local),
        stage=spec.stage,
        codec_steps=spec.codec_steps,
        first_step=spec.checkpoint.first_commit,
        first_sample=spec.checkpoint.first_sample,
        rarely_steps=role_of(spec).rarely_steps,
        shares_state=spares_disks(spec),
    )
    return StageEngine(settings)
