"""The run that is attacked: two stages with two replicas, a small NumPy model, and computing times of a real one."""

from __future__ import annotations

import dataclasses
from pathlib import Path

from actors.interface.spec import ParticipantSpec
from sharding.plan.partition import partition
from tests.worlds.runtime.numpy_model import CountingTokens, base_spec

STAGES = 2
REPLICAS = 2
COMPUTE_S = 0.02
"""Time of a microbatch at one stage. It passes without use of the processor."""


def attacked_spec(folder: Path, name: str, stage: int) -> ParticipantSpec:
    """Return the spec of a participant in a run without an end."""
    base = base_spec(
        STAGES, REPLICAS, steps=1_000_000, num_microbatches=8, microbatch_size=4, seq_len=64, validate_every=0
    )
    model = dataclasses.replace(base.model, vocab_size=64, hidden_size=64)
    base = dataclasses.replace(base, model=model)
    return dataclasses.replace(
        base,
        name=name,
        stage=partition(model, STAGES)[stage],
        tokens=lambda: CountingTokens(base),
        folder=str(folder),
    )
