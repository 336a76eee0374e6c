"""How much memory the shards of a participant need in a run that answers requests."""

from __future__ import annotations

from actors.inference.serving.cache_room import MAX_PARKED_STATES
from actors.inference.serving.messages import MAX_VERSIONS
from actors.inference.serving_setup import max_context
from actors.interface.spec import ParticipantSections
from sharding.generation.batch import cache_bytes_per_token
from sharding.generation.memory import serving_memory
from sharding.plan.memory import MemoryEstimate
from sharding.plan.partition import StageSpec


def with_serving(
    run: ParticipantSections, stage: StageSpec, training: MemoryEstimate | None, *, on_gpu: bool
) -> MemoryEstimate:
    """Return each shard's memory with caches and copies of weights. `training` is None in a run that only serves."""
    serve = run.serve
    per_token = cache_bytes_per_token(run.model, stage, run.local)
    caches = min(serve.cache_mb << 20, serve.max_requests * max_context(run) * per_token)
    state = sum(layer.state for layer in run.model.measured(stage.layers))
    caches += (serve.max_requests + MAX_PARKED_STATES) * state
    copies = 1 if serve.published else MAX_VERSIONS
    return serving_memory(run, stage, caches, on_gpu=on_gpu, training=training, copies=copies)
