"""How late the event loop of a participant's control process is while large states are on their way.

Others treat a participant as dead whose control process does not respond. So no work on a whole state may run there.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from functools import cache
from pathlib import Path

LATE_S = 0.05
"""Shorter delays count as none."""
SETTINGS = [
    "run_id=late",
    "model.hidden_size=768",
    "model.num_layers=7",
    "model.num_heads=12",
    "model.num_kv_heads=12",
    "model.intermediate_size=2048",
    "layout.stages=1",
    "layout.replicas=2",
    "layout.max_model_share=1",
    "train.steps=6",
    "train.num_microbatches=2",
    "train.microbatch_size=1",
    "train.seq_len=16",
    "train.validate_every=0",
    "train.local_snapshot_interval=1",
    "churn=[join at step 2]",
    "telemetry.wandb=disabled",
    "telemetry.progress=lines",
    "telemetry.ray_metrics=false",
]
"""50 million parameters: an average of 200 MB and a state of 600 MB, which a third participant gets from two."""


@dataclass(frozen=True)
class Lateness:
    """Of all control processes of a run."""

    longest_ms: float
    share: float
    """Of the time in which the loop was late by more than LATE_S."""


@cache
def loop_lateness() -> Lateness:
    """Train with two participants and one that joins; return how late their event loops were."""
    with tempfile.TemporaryDirectory(prefix="tessera-bench-") as folder:
        command = [sys.executable, "-m", "benchmarks.devices.watched_run", folder, *SETTINGS]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        found = [json.loads(file.read_text()) for file in Path(folder).rglob("*.late.json")]
        if done.returncode or len(found) != 3:
            raise SystemExit(f"the run for the event loop failed:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
    longest = max(one["longest_s"] for one in found)
    return Lateness(longest * 1000, max(one["late_s"] / one["seconds"] for one in found))
