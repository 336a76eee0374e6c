"""What follows from a participant's settings for generation."""

from __future__ import annotations

from actors.interface.spec import MIN_TIMEOUT_S, ParticipantSections
from actors.serving.context import TIMEOUT_TICKS, ServingSetup
from sharding.codecs.narrow_boundaries import model_boundaries
from sharding.generation.batch import cache_bytes_per_token
from sharding.plan.partition import partition


def max_context(run: ParticipantSections) -> int:
    """Return the tokens of a prompt and its answer at most. Tessera has no sliding window, so they end with one."""
    tokens = run.serve.max_context or max(run.model.max_positions, run.train.seq_len)
    return min(tokens, run.model.sliding_window or tokens)


def kept_channels(run: ParticipantSections) -> dict[int, int]:
    """Return layer -> channels that go on after it, where `transform` has replaced the others in training."""
    if run.serve.only:
        kept = dict(enumerate(run.serve.kept_channels))
    else:
        kept = {layer: one.kept for layer, one in model_boundaries(run.model, run.codec, run.layout).items()}
    return {layer: channels for layer, channels in kept.items() if 0 < channels < run.model.hidden_size}


def serving_setup(run: ParticipantSections) -> ServingSetup:
    """Return the settings of the serving protocol."""
    stages = partition(run.model, run.layout.stages, run.layout.layers_per_stage)
    return ServingSetup(
        len(stages),
        run.model.vocab_size,
        max_context(run),
        run.serve.cache_mb << 20,
        tuple(cache_bytes_per_token(run.model, stage, run.local) for stage in stages),
        run.serve.max_requests,
        trains=not run.serve.only,
        tick_s=MIN_TIMEOUT_S[run.mesh.profile] / TIMEOUT_TICKS,
    )
