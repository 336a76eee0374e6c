"""What Ray's dashboard says about an actor: its part of the model, and the step that it has reached.

Ray reads an actor's `repr` only once. It does refresh the titles of processes and the names of tasks, but turns both
into labels of its Prometheus metrics, where each step would begin new time series. So what changes goes to the actor's
log, which is on its page in the dashboard.
"""

from __future__ import annotations

import contextlib
import sys
import threading
import time
from collections.abc import Callable

from sharding.local_config import LocalConfig
from sharding.plan.partition import StageSpec

INTERVAL_S = 5.0
"""The least time between two lines. The dashboard itself is refreshed about as often."""


def describe_stage(stage: StageSpec) -> str:
    """Return `stage 0, embedding + layers 0-3`."""
    if not stage.assigned:
        return "no stage yet"
    parts = ["embedding"] if stage.embedding else []
    if len(stage.layers) == 1:
        parts.append(f"layer {stage.first_layer}")
    elif stage.layers:
        parts.append(f"layers {stage.first_layer}-{stage.last_layer - 1}")
    if stage.head:
        parts.append("head")
    return f"stage {stage.index}, {' + '.join(parts)}"


def describe_rank(rank: int, local: LocalConfig) -> str:
    """Return `rank 3 of 4 (data 1, tensor 1)`."""
    text = f"rank {rank} of {local.world_size}"
    if local.world_size == 1:
        return text
    place = local.place_of(rank)
    expert = f", expert {place.expert}" if local.expert_parallel > 1 else ""
    context = f", context {place.context}" if local.context_parallel > 1 else ""
    return f"{text} (data {place.data}{expert}{context}, tensor {place.tensor})"


def describe_shard(stage: StageSpec, rank: int, local: LocalConfig) -> str:
    """Return `stage 1, layer 4 + head, rank 0 of 1`."""
    return f"{describe_stage(stage)}, {describe_rank(rank, local)}"


def keep_logging(describe: Callable[[], str]) -> None:
    """Print what `describe` returns whenever it has changed. A thread asks it, so a step costs nothing."""

    def log() -> None:
        last = ""
        while True:
            if (line := describe()) != last:
                last = line
                with contextlib.suppress(OSError):  # the disk is full
                    sys.stdout.write(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {line}\n")
                    sys.stdout.flush()
            time.sleep(INTERVAL_S)

    threading.Thread(target=log, name="dashboard", daemon=True).start()
