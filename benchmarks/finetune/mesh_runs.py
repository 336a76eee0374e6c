"""Real runs of a pretrained model beside the same training by transformers: equal losses, speed, and the export."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, median
from typing import Any

from rich.progress import track

from benchmarks.finetune.text import MODEL, prose_documents, write_prose
from benchmarks.testbed.cluster import step_durations
from orchestrator.config.loading import load
from sharding.plan.partition import partition, stage_parameters

COMMON = [
    f"model.pretrained={MODEL}",
    "layout.replicas=1",
    "layout.max_model_share=0.7",
    "codec.name=dense",
    "local.threads=1",
    "train.microbatch_size=1",
    "train.validate_every=0",
    "train.local_snapshot_interval=0",
    "telemetry.wandb=disabled",
    "telemetry.progress=lines",
]
EXACT = ["layout.stages=4", "train.steps=10", "train.num_microbatches=2", "train.seq_len=128"]
TIMED = ["layout.stages=2", "train.steps=3", "train.num_microbatches=16", "train.seq_len=128"]
"""The first step is not timed."""
KINDS = {
    "full": ["layout.layers_per_stage=[19,11]"],
    "lora": [
        "layout.layers_per_stage=[18,12]",
        "model.lora_rank=8",
        "model.lora_alpha=8",
        "model.lora_targets=all-linear",
    ],
}
"""The head computes as much as 8 layers, and less with LoRA. `tessera plan` finds such numbers."""
LOGIT_TOKENS = 512
PEAK = "import re; print(re.search(r'VmHWM:\\s*(\\d+)', open('/proc/self/status').read())[1])"
"""Prints the most KiB that this process has had."""


def _python(*arguments: str) -> str:
    """Run Python to its end and return the last line that it has printed."""
    environment = {name: value for name, value in os.environ.items() if name != "OMP_NUM_THREADS"}
    done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, env=environment, check=False)
    if done.returncode:
        raise SystemExit(f"{' '.join(arguments[:3])} failed:\n{done.stdout}{done.stderr}")
    return done.stdout.strip().splitlines()[-1]


def simulated(settings: Sequence[str], folder: Path, name: str) -> dict[str, Any]:
    """Run `tessera simulate` in a process of its own, and return its report."""
    _python("-m", "orchestrator", "simulate", *settings, f"telemetry.output={folder}", f"run_id={name}")
    report: dict[str, Any] = json.loads((folder / name / "report.json").read_text())
    return report


def _peer(settings: Sequence[str]) -> dict[str, Any]:
    report: dict[str, Any] = json.loads(_python("-m", "benchmarks.finetune.peer", *settings))
    return report


def logits() -> dict[str, float]:
    """Return the largest difference to transformers' logits, and for scale that between its two kinds of attention."""
    import torch
    from transformers import AutoTokenizer

    from benchmarks.finetune.peer import their_model
    from sharding.model.stage import whole_model

    ids = torch.tensor([AutoTokenizer.from_pretrained(MODEL)(prose_documents()[5]).input_ids[:LOGIT_TOKENS]])
    with torch.no_grad():
        ours = whole_model(load(None, COMMON).model, 0)(ids)
        theirs = their_model(MODEL)
        fused = theirs(ids).logits
        theirs.set_attn_implementation("eager")
        eager = theirs(ids).logits
    return {
        "logit_error": float((ours - fused).abs().max()),
        "logit_error_of_eager_attention": float((eager - fused).abs().max()),
    }


def losses_and_export(folder: Path) -> dict[str, float]:
    """Train all weights in 4 stages; compare the losses, and export the result."""
    settings = [*COMMON, *EXACT, f"data.source={write_prose(folder)}"]
    store = folder / "checkpoints"
    ours = simulated([*settings, f"checkpoint.url={store}"], folder, "exact")["steps"]
    theirs = _peer(settings)["steps"]
    model = load(None, settings).model
    largest = 4 * max(stage_parameters(model, stage) for stage in partition(model, 4))
    export = "import sys; from orchestrator.cli.main import main; assert not main(sys.argv[1:]); "
    peak = 1024 * int(_python("-c", export + PEAK, "export", str(store), str(folder / "exported")))
    return {
        "loss_error_vs_transformers": max(abs(a["loss"] - b["loss"]) for a, b in zip(ours, theirs, strict=True)),
        "export_peak_memory_ratio": peak / largest,
    }


def speed(folder: Path, pairs: int) -> dict[str, float]:
    """Return the speed of two stages with a thread each over that of transformers with two, in alternating runs.

    With LoRA on a processor that has bf16, each side runs in both types, and its faster one counts.
    """
    from sharding.measurement.processor_type import has_bf16_instructions  # imports torch

    common = [*COMMON, *TIMED, f"data.source={write_prose(folder)}"]
    train = load(None, common).train
    tokens = train.num_microbatches * train.microbatch_size * train.seq_len
    seconds: dict[str, list[tuple[float, float]]] = {kind: [] for kind in KINDS}
    types = {"full": ["fp32"], "lora": ["fp32", "bf16"] if has_bf16_instructions() else ["fp32"]}
    for pair, kind in track([(pair, kind) for pair in range(pairs) for kind in KINDS], "Pairs of runs"):
        theirs = []
        ours = []
        for dtype in types[kind]:
            settings = [*common, *KINDS[kind], f"local.dtype={dtype}"]
            theirs.append(fmean(step_durations(_peer(settings), skip=0)))
            ours.append(fmean(step_durations(simulated(settings, folder, f"{kind}-{dtype}-{pair}"), skip=0)))
        seconds[kind].append((min(theirs), min(ours)))
    figures = {"processor_has_bf16": float(has_bf16_instructions())}
    for kind, timed in seconds.items():
        ratios = [theirs_s / ours_s for theirs_s, ours_s in timed]
        figures[f"speed_vs_transformers_{kind}"] = median(ratios)
        figures[f"speed_vs_transformers_{kind}_spread"] = max(ratios) - min(ratios)
        figures[f"tokens_per_s_{kind}"] = tokens / median(ours_s for _, ours_s in timed)
    return {"speed_vs_transformers": min(figures[f"speed_vs_transformers_{kind}"] for kind in KINDS), **figures}
