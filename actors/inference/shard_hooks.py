"""What inference changes in a participant's shards. Every run imports this file, and only one that serves any other."""

from __future__ import annotations

import os
from dataclasses import replace

from actors.interface.spec import ParticipantSections, ParticipantSpec
from actors.shards.extension import ShardExtension
from sharding.local_config import LocalConfig
from sharding.plan.memory import MemoryEstimate
from sharding.plan.partition import StageSpec


def uses_shards(run: ParticipantSections) -> bool:
    """Return whether the shards generate."""
    return run.serve.answers


def add_memory(
    run: ParticipantSections, stage: StageSpec, estimate: MemoryEstimate | None, on_gpu: bool
) -> MemoryEstimate | None:
    """Return the estimate with what generation needs."""
    if not run.serve.answers:
        return estimate
    from actors.inference.shard_memory import with_serving

    return with_serving(run, stage, estimate, on_gpu=on_gpu)


def prepare_process(spec: ParticipantSpec, local: LocalConfig) -> LocalConfig:
    """Choose the threads of a shard that only serves, and how they wait."""
    if not spec.serve.only:
        return local
    from actors.inference.processors import SPINS, serving_threads

    os.environ.setdefault("GOMP_SPINCOUNT", SPINS)
    return replace(local, threads=serving_threads(spec))


def shard_extension(spec: ParticipantSpec, local: LocalConfig) -> ShardExtension | None:
    """Return the part of a shard that generates."""
    if not spec.serve.answers:
        return None
    from actors.inference.generating_shard import GeneratingShard

    return GeneratingShard(spec, local)
