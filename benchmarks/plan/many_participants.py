"""How long the search for a layout takes with many participants."""

from __future__ import annotations

import random
import time

from orchestrator.config.loading import load
from orchestrator.planning.layouts.search import find_layouts
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.steps.connections import HomeConnection

SETTINGS = ["model.preset=8b", "train.num_microbatches=1024", "train.microbatch_size=1", "train.seq_len=2048"]
SETTINGS += ["local.activation_checkpointing=true", "local.dtype=bf16", "codec.name=quantized"]


def search_seconds(participants: int) -> float:
    """Return the processor time for a model of 8 billion parameters on random graphics cards for games."""
    chance = random.Random(0)
    config = load(None, SETTINGS)
    homes = [
        PlannedParticipant(
            str(number),
            flops=chance.uniform(10e12, 80e12),
            memory=chance.choice([8e9, 12e9, 16e9, 24e9]),
            connection=HomeConnection.of_mbps(chance.uniform(20, 300), 500, chance.uniform(5, 50)),
            on_gpu=True,
        )
        for number in range(participants)
    ]
    began = time.process_time()
    if not find_layouts(config, homes):
        raise SystemExit(f"The search has found no layout for {participants} participants.")
    return time.process_time() - began
